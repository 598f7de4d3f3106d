#!/bin/bash
# Slurm's Epilog. Keeps the node busy until the object store has the bytes that its mounts have
# staged. If it fails, Slurm drains the node, which may have their only copy. See
# docs/operate/slurm.md.
set -u
export LC_ALL=C PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
STAGING_MOUNTS=()
FLUSH_SECONDS=600
LOG=/var/log/pando-slurm.log
# shellcheck source=package/slurm/slurm.conf
. /etc/pando/slurm.conf

status=0
for mount in "${STAGING_MOUNTS[@]}"; do
  left=$((FLUSH_SECONDS - SECONDS))
  if ! output=$(pando flush --this-mount --timeout "$((left > 1 ? left : 1))s" -- "$mount" 2>&1); then
    printf '%(%FT%T)T job %s: %s is not flushed: %s\n' -1 "$SLURM_JOB_ID" "$mount" "$output" >>"$LOG"
    status=1
  fi
done

# Slurm keeps the reason of an earlier drain. With its own, the health check would resume the node.
if [ "$status" != 0 ]; then
  exec 9>/run/pando-slurm.lock && flock --timeout 20 9
  reason=$(sinfo --noheader --all --Node --nodes="$SLURMD_NODENAME" --format=%E)
  if [[ "$reason" == "pando: "* ]]; then
    scontrol update NodeName="$SLURMD_NODENAME" State=DRAIN Reason="Epilog error"
  fi
fi
exit "$status"
