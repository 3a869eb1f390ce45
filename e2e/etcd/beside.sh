#!/usr/bin/env bash
# beside.sh [VERSION...] builds and runs testdata/beside, which imports Shardd and etcd's client. Each version of that client gets a
# new module, so Go selects the dependencies as it does for a user's program.
set -euo pipefail
checkout=$(cd "$(dirname "$0")/../.." && pwd)
[ $# -gt 0 ] || set -- v3.5.0 v3.6.4 v3.7.5
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

for version in "$@"; do
  echo "etcd's client $version"
  mkdir "$work/$version"
  cd "$work/$version"
  cp "$checkout/e2e/etcd/testdata/beside/main.go" "$checkout/go.sum" .
  go mod init example.com/beside 2>/dev/null
  go mod edit -require "go.etcd.io/etcd/client/v3@$version" -require github.com/shardd/shardd@v0.0.0 \
    -replace "github.com/shardd/shardd=$checkout"
  go run -mod=mod .
  selected=$(go list -m -f '{{.Version}}' go.etcd.io/etcd/client/v3 go.etcd.io/etcd/api/v3 | sort -u)
  if [ "$selected" != "$version" ]; then
    echo "importing Shardd has changed the version of etcd's client or API: ${selected//$'\n'/ and }"
    exit 1
  fi
done
