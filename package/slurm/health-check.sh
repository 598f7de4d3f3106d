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
    # Only a mount that is in touch with its servers can say that a name does not exist.
    timeout -s KILL "$CHECK_SECONDS" stat -- "$mount/.pando-health-check-$$" >"$output" 2>&1
    grep -q 'No such file or directory' "$output" || echo "$mount gets no answer from its servers"
  fi
  rm -f "$output"
}

node=${SLURMD_NODENAME:-$(hostname -s)}
fault=
for mount in "${MOUNTS[@]}"; do
  fault=$(fault_of "$mount" 2>/dev/null)
  [ -z "$fault" ] || break
done

reason=$(sinfo --noheader --all --Node --nodes="$node" --format=%E) || exit 1
reason=${reason%%$'\n'*}
if [ "$reason" != none ] && [[ "$reason" != "pando: "* ]]; then
  exit 0
fi
if [ -n "$fault" ]; then
  [ "$reason" = "pando: $fault" ] || scontrol update NodeName="$node" State=DRAIN Reason="pando: $fault"
elif [ "$reason" != none ]; then
  scontrol update NodeName="$node" State=UNDRAIN
fi
