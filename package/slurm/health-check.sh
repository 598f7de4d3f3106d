#!/bin/bash
# Slurm's HealthCheckProgram. Drains this node while a mount of Pando does not work, and resumes it
# afterwards. It leaves a node alone that somebody else has drained. See docs/operate/slurm.md.
set -u
export LC_ALL=C PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
MOUNTS=()
CHECK_SECONDS=10
# shellcheck source=package/slurm/slurm.conf
. /etc/pando/slurm.conf

# Prints why a mount does not work, or nothing.
fault_of() {
  local mount=$1 output
  # A pipe would stay open in a process that hangs in the mount.
  output=$(mktemp) || { echo "$mount cannot be checked, because mktemp fails"; return; }
  if ! timeout -s KILL "$CHECK_SECONDS" pando top --json -- "$mount" >/dev/null 2>"$output"; then
    echo "$mount is not mounted, or its process does not answer"
  else
    # Only a mount that is in touch with its servers can say that a name does not exist, or that a
    # squashed root may not look for it.
    timeout -s KILL "$CHECK_SECONDS" stat -- "$mount/.pando-health-check-$$" >"$output" 2>&1
    grep -qE '(No such file or directory|Permission denied)$' "$output" ||
      echo "$mount gets no answer from its servers"
  fi
  rm -f "$output"
}

node=${SLURMD_NODENAME:-$(hostname -s)}
fault=
for mount in "${MOUNTS[@]}"; do
  fault=$(fault_of "$mount" 2>/dev/null)
  [ -z "$fault" ] || break
done

# The epilog changes the reason too.
exec 9>/run/pando-slurm.lock && flock --timeout 20 9 || exit 1
read -r state reason < <(sinfo --noheader --all --Node --nodes="$node" --format='%T %E') || exit 1
if [ "$reason" != none ] && [[ "$reason" != "pando: "* ]]; then
  exit 0
fi
if [ -n "$fault" ]; then
  [ "$reason" = "pando: $fault" ] || scontrol update NodeName="$node" State=DRAIN Reason="pando: $fault"
elif [ "$reason" != none ] && [[ "$state" != *[@^]* ]]; then
  # These signs stand for a reboot, which drains a node without changing its reason.
  scontrol update NodeName="$node" State=UNDRAIN
fi
