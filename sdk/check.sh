#!/usr/bin/env bash
# Checks both packages: linters, type checkers, and the suite in tests/ on the installed archives. Arguments go to pytest.
# SDK_BIN may name a directory that has shardd and shardctl. Otherwise they are built.
set -euo pipefail
. "$(dirname "$0")/tools.sh"
cd "$sdk"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

ruff check .
ruff format --check .
python python/blocking.py --check
(cd python && mypy)
eslint --config node/eslint.config.js
install_packages "$work" @types/node@26 # the build runs tsc

if [ -z "${SDK_BIN:-}" ]; then
  export SDK_BIN=$work/bin
  CGO_ENABLED=0 go build -C .. -ldflags=-w -o "$SDK_BIN/" ./cmd/shardd ./cmd/shardctl
fi
# The tests mostly wait, so three processes run them, each with its own cluster.
pytest --quiet --numprocesses 3 --dist worksteal -p no:cacheprovider --basetemp "$work/tests" tests "$@"
