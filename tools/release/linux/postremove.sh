#!/bin/sh
# Runs after the package is removed. It never removes data.
set -e
if [ -d /run/systemd/system ]; then
	systemctl daemon-reload || true
fi
case "$1" in
remove | 0)
	if [ -d /var/lib/shardd ]; then
		echo "The data of the node is still in /var/lib/shardd."
	fi
	;;
esac
