#!/usr/bin/env bash
# Checks that the program PANDO opens the data of each release and has its whole interface.
#
# usage: check.sh PANDO [VERSION...]
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
pando=${1:?usage: check.sh PANDO [VERSION...]}
shift
work='' pid=''

clean_up() {
  [ -n "$work" ] || return 0
  if [ -n "$pid" ]; then
    kill -9 "$pid" 2>/dev/null || true
    wait "$pid" 2>/dev/null || true
  fi
  fusermount3 -uzq "$work/mnt" || true
  rm -rf --one-file-system "$work"
  work='' pid=''
}
trap clean_up EXIT

# Unpacks the data folder of a release and mounts it at $work/mnt.
mount_release() {
  work=$(mktemp -d -t pando-compat.XXXXXX)
  mkdir "$work/mnt"
  tar -C "$work" -xf "$here/$1/data.tar.zst"
  # FORMAT records the absolute path of the objects folder, which has moved.
  sed -i "s|^object_store = .*|object_store = \"file://$work/data/objects\"|" \
    "$work/data/meta/FORMAT"
  "$pando" up --data "$work/data" "$work/mnt" >"$work/log" 2>&1 </dev/null &
  pid=$!
  for _ in $(seq 600); do
    mountpoint -q "$work/mnt" && return
    kill -0 "$pid" 2>/dev/null || break
    sleep 0.1
  done
  echo "the data of $1 does not open: $(tail -n 5 "$work/log")" >&2
  exit 1
}

# Runs a command under a label and a time limit.
step() {
  printf '%s: ' "$1"
  timeout --signal INT --kill-after 20 120 "${@:2}"
}

check_release() {
  local release=$here/$1 name
  step "$1 flags" python3 "$here/flags.py" "$pando" "$release/flags.tsv"
  [ -f "$release/data.tar.zst" ] || return 0
  mount_release "$1"
  step "$1 tree" python3 "$here/manifest.py" "$work/mnt" "$release/tree.jsonl"
  for name in first second; do
    step "$1 snapshot $name" python3 "$here/manifest.py" "$work/mnt/proj/.snap/$name" \
      "$release/snapshot-$name.jsonl"
  done
  touch "$work/mnt/proj/new"
  step "$1 fsck" "$pando" fsck --data "$work/data"
  "$pando" umount "$work/mnt" >/dev/null
  clean_up
}

[ $# -gt 0 ] || set -- "$here"/[0-9]*/
interfaces=()
for version in "$@"; do
  version=$(basename "$version")
  check_release "$version"
  interfaces+=("$here/$version/interface.tsv")
done
step interface python3 "$here/interface.py" "$pando" "${interfaces[@]}"
