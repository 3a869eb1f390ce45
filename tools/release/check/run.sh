#!/bin/bash
# Installs, starts, upgrades and removes what `make release` has built, the way docs/howto/install.md tells users to.
#
#   bash tools/release/check/run.sh VERSION [CHECK...]
#
# Needs root on linux/amd64. Nothing is installed on this machine: each check has its own network, processes and mounts, and
# packages go into a copy of a minimal Debian. A check fails if one of its tools is missing.
#
#   CHECK           needs
#   files           file
#   tar, deb, rpm   mmdebstrap, systemd-nspawn
#   arm64           qemu-aarch64
#   image           buildah
#   compose         docker-compose (version 2 or later), no engine
#   kubernetes      etcd, kube-apiserver, kubectl, openssl
#   helm            the same, and helm (version 4 or later)
#   module          go
#
# RELEASE_DIR names another directory of release files. WORK_DIR keeps the logs, the Debian root (debian/) and the binaries of the
# last release (old/) from run to run.
set -euo pipefail

export VERSION=${1:?usage: run.sh VERSION [CHECK...]}
shift
[ $# -gt 0 ] || set -- files tar deb rpm arm64 image compose kubernetes helm module
if [ "$(id -u)" != 0 ]; then
	echo "the checks make namespaces and boot a container: run them as root" >&2
	exit 2
fi

HERE=$(dirname "$(realpath "$0")")
REPO=$(realpath "$HERE/../../..")
RELEASE_DIR=$(realpath -m "${RELEASE_DIR:-$REPO/build/release-$VERSION}")
WORK_DIR=$(realpath -m "${WORK_DIR:-$REPO/build/_release-check}") # the Go tool skips directories that begin with _
export HERE REPO RELEASE_DIR WORK_DIR
if [ ! -f "$RELEASE_DIR/SHA256SUMS" ]; then
	echo "$RELEASE_DIR holds no release: run make release first" >&2
	exit 2
fi
mkdir -p "$WORK_DIR"
scratch=$(mktemp -d)
trap 'rm -rf --one-file-system "$scratch"' EXIT
chmod 755 "$scratch"

last=$(head -n 1 "$REPO/api/released.txt")
export OLD=$WORK_DIR/old/$last
if [ ! -x "$OLD/shardd" ]; then
	mkdir "$scratch/src"
	git -C "$REPO" archive "$last" | tar -x -C "$scratch/src"
	CGO_ENABLED=0 go build -C "$scratch/src" -buildvcs=false -trimpath -o "$OLD/" ./cmd/shardd ./cmd/shardctl
fi
if [[ " $* " =~ \ (tar|deb|rpm)\  && ! -d $WORK_DIR/debian ]]; then
	mmdebstrap --quiet --variant=apt --include=systemd,dbus,man-db,rpm bookworm "$scratch/debian"
	mv "$scratch/debian" "$WORK_DIR/debian"
fi

failed=0
for check; do
	mkdir "$scratch/$check"
	log=$WORK_DIR/$check.log
	# The end of the PID namespace also ends the servers that a check has left.
	if timeout --signal=KILL 15m unshare --net --pid --kill-child --mount-proc --wd "$scratch/$check" \
		bash "$HERE/host.sh" "$check" </dev/null >"$log" 2>&1; then
		echo "ok    $check"
	else
		echo "FAIL  $check: $log"
		tail -n 15 "$log"
		failed=1
	fi
done
exit $failed
