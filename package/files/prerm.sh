#!/bin/sh
set -e
. package/files/system.sh

if [ "$1" = remove ]; then stop_units; fi
