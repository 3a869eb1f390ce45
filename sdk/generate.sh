#!/usr/bin/env bash
# Regenerates the committed files of both packages: their messages, and the blocking form of Python.
set -euo pipefail
. "$(dirname "$0")/tools.sh"
cd "$sdk"

protos=$(mktemp -d)
trap 'rm -r "$protos"' EXIT
cp ../api/shardd/v1/{calls,kv,watch}.proto status.proto "$protos"
buf() { ../api/buf.sh "$@"; }

# Without the comments, the results change only when a message does.
buf build "$protos" --exclude-source-info --as-file-descriptor-set --output python/src/shardd/api.binpb
buf generate python/src/shardd/api.binpb --clean --template \
  '{"version": "v2", "plugins": [{"local": "protoc-gen-es", "out": "node/src/gen", "opt": "target=ts,import_extension=js"}]}'
python python/blocking.py
