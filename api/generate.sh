#!/usr/bin/env bash
# Regenerates the committed Go code of every .proto in this folder, and of etcd's protocol.
set -euo pipefail
cd "$(dirname "$0")"
./buf.sh lint
./buf.sh generate

# etcd_protocol PLUGIN PATH [OPTION] runs one plugin on a part of etcd's protocol. The package comment there says why they are separate.
etcd_protocol() {
  local source=../internal/etcd/protocol/proto
  ./buf.sh generate "$source" --path "$source/$2" --template '{"version": "v2", "plugins": [{
    "local": ["go", "tool", "-modfile=../tools/go.mod", "'"$1"'"], "out": "..", "opt": "module=github.com/shardd/shardd'"${3:+,$3}"'"}]}'
}
etcd_protocol protoc-gen-go shardd
etcd_protocol protoc-gen-go-grpc services
# Keys and events are encoded without reflection; see rpc.Size.
etcd_protocol protoc-gen-go-vtproto shardd/etcd/kv.proto features=marshal+size
