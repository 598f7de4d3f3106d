#!/bin/sh
set -e
. package/files/system.sh

# The data in /var/lib/pando and its owner stay, even on a purge.
case "$1" in
  remove) reload_units ;;
  purge) disable_units ;;
esac
