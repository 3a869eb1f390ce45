#!/bin/sh
# Acts before a removal, but not before an upgrade. For a removal, dpkg passes "remove" and rpm passes 0.
set -e
if [ "$1" = remove ] || [ "$1" = 0 ]; then
	if [ -d /run/systemd/system ]; then
		systemctl disable --now shardd || true
	fi
fi
