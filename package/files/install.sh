#!/bin/sh
# Installs Pando below /usr/local, or removes it. Configuration and data are kept either way.
set -eu
. package/files/system.sh

fail() { echo "install.sh: $*" >&2; exit 1; }

# The files below a folder, with owners and modes that do not depend on who unpacked them.
archive() { grep "^$1/" FILES | tar -cf - --owner=0 --group=0 --mode=u=rwX,go=rX -T -; }

install_files() {
  usr/local/bin/pando --version || fail "the program does not run here; build it from its source"
  # tar replaces a file rather than writing to it, so running programs keep theirs.
  archive usr | tar -C / -xf -
  archive etc | tar -C / -xf - --skip-old-files
  set_up
  echo "installed; the next steps are in /usr/local/share/doc/pando/docs/start/install.md"
}

remove_files() {
  stop_units
  disable_units
  sed '\|^etc/pando/|d; s|^|/|' FILES | xargs rm -f
  rm -rf /usr/local/share/doc/pando
  reload_units
  echo "removed; /etc/pando and /var/lib/pando are kept"
}

case "$*" in
  "" | --remove) ;;
  *) echo "usage: install.sh [--remove]" >&2; exit 2 ;;
esac
[ "$(id -u)" -eq 0 ] || fail "this needs root; run it with sudo"
[ ! -e /usr/bin/pando ] || fail "a package has installed /usr/bin/pando; remove that package first"
cd "$(dirname "$0")"
umask 022
if [ -z "$*" ]; then install_files; else remove_files; fi
