#!/usr/bin/env bash
# Runs a command with both packages, their rivals and the programs of this directory installed in a temporary directory, SDK_PROJECT.
set -euo pipefail
. "$(dirname "$0")/../tools.sh"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
install_packages "$work" etcd3@1.1.2 @grpc/grpc-js@1.14.7 @grpc/proto-loader@0.8.1
cp "$sdk"/{bench,examples}/*.{mjs,py} "$SDK_PROJECT"
PYTHONPATH=$PYTHONPATH:$sdk/tests "$@"
