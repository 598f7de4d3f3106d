#!/bin/bash
# Slurm's Prolog. Warms each PATH of `sbatch --comment "pando-warm=PATH ..."`, with the rights of
# the job's user. It always succeeds, because a failure would drain the node, and the job can read
# cold files too. See docs/operate/slurm.md.
set -u
export LC_ALL=C PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
WARM_SECONDS=120
LOG=/var/log/pando-slurm.log
# shellcheck source=package/slurm/slurm.conf
. /etc/pando/slurm.conf

# Runs `pando` as the job's user, for as long as is left of WARM_SECONDS.
pando_as_user() {
  local left=$((WARM_SECONDS - SECONDS))
  [ "$left" -gt 0 ] || return 1
  timeout -s KILL "$left" setpriv --reuid="$SLURM_JOB_UID" --regid="$SLURM_JOB_GID" --init-groups \
    env -i PATH="$PATH" pando "$@"
}

warm() {
  local path=$1 flags=()
  [[ "$path" == /* ]] || { echo "the path is not absolute"; return 1; }
  if pando_as_user top --json -- "$path" 2>/dev/null | grep -q cache_group_members; then
    flags=(--group)
  fi
  # A tree can have millions of files that fail.
  pando_as_user warm "${flags[@]}" -- "$path" 2>&1 | tail -n 3
  return "${PIPESTATUS[0]}"
}

# The comment is the user's text: it is split into words, and never expanded.
read -r -d '' -a words <<<"${SLURM_JOB_COMMENT:-}"
for word in "${words[@]}"; do
  [[ "$word" == pando-warm=* ]] || continue
  outcome=warmed
  if ! output=$(warm "${word#*=}"); then
    outcome="not warmed in full"
    [ "$SECONDS" -lt "$WARM_SECONDS" ] || output="the $WARM_SECONDS s of WARM_SECONDS are over"
  fi
  printf '%(%FT%T)T job %s: %q is %s: %s\n' -1 "$SLURM_JOB_ID" "${word#*=}" "$outcome" \
    "${output//$'\n'/; }" >>"$LOG"
done
exit 0
