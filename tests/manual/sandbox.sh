#!/usr/bin/env bash
# Usage: sandbox.sh PROGRAM OUTPUT COMMANDS, in new process, mount and network namespaces.
# Makes the machine that the manual's examples assume, and runs COMMANDS until one fails.
# The functions are for the `setup:` lines of the pages.
set -euo pipefail
[ "$PPID $$" = "1 2" ] || { echo "this changes mounts; run ./dev test manual instead" >&2; exit 2; }
exec </dev/null >>"$2" 2>&1
export PATH=/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/srv/home

# Starts a server with these flags, and waits until it is ready.
serve() {
  local - output
  set +x
  output=$(mktemp -p /run)
  pando server "$@" >"$output" &
  until grep -q ready "$output"; do kill -0 $!; sleep 0.05; done
}

# Starts this many nodes without certificates. The first three hold the replicas.
nodes() {
  local n role=(--object-store file:///srv/objects)
  for n in $(seq "$1"); do
    serve --config /dev/null --data "/srv/node-$n" --listen "meta-$n:7420" "${role[@]}"
    role=(--join meta-1:7420 --token-file /srv/node-1/TOKEN)
    if [ "$n" = 3 ]; then settle; fi
  done
}

# Waits until the cluster has no problems and moves no replica.
settle() {
  until pando status meta-1:7420 --check >/dev/null; do sleep 0.2; done
}

mount_cluster() { pando mount meta-1:7420 /mnt/pando --daemon; }

one_node() { nodes 1; mount_cluster; }

# The program comes first, because it may lie below a directory that is hidden next.
exec {program}<"$1"
mount -nt tmpfs manual /usr/local/sbin
touch /usr/local/sbin/pando
mount -nc --bind "/proc/$$/fd/$program" /usr/local/sbin/pando
# Copies of the machine's Pando mounts would keep their processes from ending.
umount -ncila -t fuse.pando || true
for folder in /mnt /run /srv /var/lib /var/log; do mount -nt tmpfs manual "$folder"; done
mkdir /run/etc /run/work /srv/home /srv/objects /mnt/nvme
mount -nt overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work manual /etc
mkdir -p /etc/pando
mount -nt tmpfs manual /etc/pando
rm -f /etc/hosts /etc/fstab
for n in 1 2 3 4; do echo "127.0.1.$n meta-$n"; done >/etc/hosts
ip link set lo up
cd
set -x
eval "$3"
