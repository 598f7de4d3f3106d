#!/bin/sh
set -e
. package/files/system.sh

if [ "$1" = configure ]; then set_up; fi
