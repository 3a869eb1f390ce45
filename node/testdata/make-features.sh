#!/usr/bin/env bash
# make-features.sh BIN OUT [PORT]: writes OUT/features.tar.gz with the shardd and shardctl of a release. The archive has the data
# directories of a cluster that was killed, its backups, and what its clients were told. See README.md here.
set -euo pipefail
bin=$(cd "$1" && pwd) port=${3:-22400}
mkdir -p "$2"
out=$(cd "$2" && pwd) work=$(mktemp -d) pids=()
finish() { for p in "${pids[@]}"; do kill "$p" 2>/dev/null || true; done; wait; rm -rf "$work"; }
trap finish EXIT
go build -C "$(dirname "$0")/writer" -o "$work/writer" .
cd "$work"
mkdir backups

addr() { echo "127.65.5.$1:$port"; }
all=$(addr 1),$(addr 2),$(addr 3)
admin=(--tls-ca certs/ca.crt --tls-cert certs/client-ops.crt --tls-key certs/client-ops.key)
ctl() { "$bin/shardctl" --endpoints "$all" --timeout 60s "${admin[@]}" "$@" >/dev/null; }
writer() { ./writer certs "$all" "$@"; }
start() {
  for n in 1 2 3; do
    "$bin/shardd" start --data-dir "n$n" --listen "$(addr "$n")" --memtable 1MiB --cache 1MiB --disk-reserve -1 --balance=false \
      --backup-dir "$work/backups" --tls-ca certs/ca.crt --tls-cert "certs/node-$n.crt" --tls-key "certs/node-$n.key" >>"n$n.log" 2>&1 &
    pids+=($!)
  done
  for n in 1 2 3; do
    for _ in $(seq 600); do "$bin/shardctl" --endpoints "$(addr "$n")" "${admin[@]}" version >/dev/null 2>&1 && break || sleep 0.1; done
  done
}
stop() { # stop SIGNAL
  kill "-$1" "${pids[@]}"
  wait "${pids[@]}" 2>/dev/null || true
  pids=()
}
# Random text does not compress, so a test can find the files that hold it.
random() { head -c "$1" /dev/urandom | base64 -w 0; }
write() { # write NAME: one row of each kind
  ctl put "a/$1/small" "$(random 18)"
  ctl put "z/$1/large" "$(random 600)"
  ctl put "a/$1/ttl-minute" v --ttl 1m
  ctl put "a/$1/ttl-hour" v --ttl 1h
  ctl put "z/$1/ttl-year" v --ttl 365d
  writer sessions "$1" >>sessions.jsonl
}

# The certificates stay out of the archive. A test makes its own for the same cluster, so none can expire.
for cert in ca "node 1" "node 2" "node 3" "client ops"; do "$bin/shardctl" certs $cert >/dev/null; done
start
ctl init "$(addr 1)" "$(addr 2)" "$(addr 3)" --split m
ctl health --wait
cat >access.yaml <<'END'
principals:
  - name: ops
    grants: [{admin: true}]
  - name: shop
    grants:
      - {on: {prefix: a/shop/}, may: [read, write]}
      - {on: {key: z/prices}, may: [read]}
  - name: eve
    grants: [{on: all, may: [read]}]
revoked:
  - {principal: eve}
END
ctl access apply access.yaml --yes

# What is written before the restart ends up in tables.
ctl put a/ttl-swept v --ttl 1s
for i in $(seq 10 29); do ctl put "a/shop/$i" "value $i"; done
ctl put z/prices 7
for name in both first second; do ctl put "a/batch/$name" 10; ctl put "z/batch/$name" 10; done
write table
sleep 1
ctl backup create prod
writer rows >backup-full.jsonl
ctl put a/shop/10 "written twice"
ctl del a/shop/11
ctl put z/added "after the full backup" --ttl 365d
ctl backup create prod --incremental
writer rows >backup-incremental.jsonl
stop TERM

# What is written from here on is only in the write-ahead log.
start
ctl health --wait
ctl put a/shop/12 "overwritten in the log"
ctl del a/shop/13
write wal
writer rows >rows.jsonl
writer prepare >batches.jsonl
stop KILL
date -u +%Y-%m-%dT%H:%M:%SZ >killed.txt
if [ "$(grep -c ttl-minute rows.jsonl)" != 2 ] || grep -q "batch recovered" n?.log; then
  echo "this machine was too slow: rows have expired, or batches were resolved, before the nodes were killed" >&2
  exit 1
fi
tar --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner --exclude=LOCK -cf - n1 n2 n3 backups ./*.jsonl killed.txt |
  gzip -9n >"$out/features.tar.gz"
ls -l "$out/features.tar.gz"
