#!/usr/bin/env bash
# make.sh BIN OUT [ADDRESS]: writes the data directories of a small cluster with the shardd and shardctl of a release, and
# all its rows as that release reads them: OUT/cluster.tar.gz and OUT/rows.jsonl. See README.md here.
set -euo pipefail
bin=$(cd "$1" && pwd) out=$2 port=${3:-7400}
work=$(mktemp -d) pids=()
finish() { for p in "${pids[@]}"; do kill "$p" 2>/dev/null || true; done; wait; rm -rf "$work"; }
trap finish EXIT
mkdir -p "$out"
# Addresses of their own on the loopback interface: a test starts the nodes where they were.
addr() { echo "127.65.5.$1:$port"; }
start() {
  local n=$1; shift
  "$bin/shardd" start --data-dir "$work/n$n" --listen "$(addr "$n")" --labels zone=z"$n" --memtable 1MiB --cache 1MiB \
    --disk-reserve -1 --balance=false "$@" >>"$work/n$n.log" 2>&1 &
  pids+=($!)
}
ctl() { "$bin/shardctl" --endpoints "$(addr 1),$(addr 2),$(addr 3)" --timeout 60s "$@"; }
for n in 1 2 3; do start "$n"; done
for n in 1 2 3; do until "$bin/shardctl" --endpoints "$(addr "$n")" version >/dev/null 2>&1; do sleep 0.1; done; done
ctl init "$(addr 1)" "$(addr 2)" "$(addr 3)" --split k020 --split k040 --split k060 >/dev/null
start 4 --join "$(addr 1)"
ctl health --wait >/dev/null

# Small values, large ones that are kept apart from their keys, overwritten and deleted rows, odd keys.
put() { ctl put "$@" >/dev/null; }
for i in $(seq -w 0 79); do
  case $((10#$i % 8)) in
  0) v=$(printf "large-$i-%0600d" "$((10#$i))") ;;
  *) v="value $i" ;;
  esac
  put "k0$i" "$v"
done
put --hex 00ff 00; put empty ""; put k001 "written twice"; ctl del k002 >/dev/null; ctl cas created 0 once >/dev/null

# Splits, a merge, a move, a change of roles, a transfer.
shard() { ctl shards locate "$1" -o json | grep -o '"s[0-9]*"' | head -1 | tr -d '"'; }
ctl shards split "$(shard k010)" --at k010 --wait >/dev/null
ctl shards split "$(shard k050)" --at k050 --wait >/dev/null
ctl shards merge "$(shard k005)" --wait >/dev/null
ctl shards move "$(shard k055)" --from n2 --to n4 --wait >/dev/null
ctl shards add-replica "$(shard k065)" --to n4 --learner --wait >/dev/null
put k010 "after the merge"; put k050 "after the move"

# Settings and rules.
ctl balance limits --set split-bytes=300MiB --set down-after=7m >/dev/null
ctl balance pause hot >/dev/null
printf 'rules:\n  - name: archive\n    prefix: k07\n    replicas: 3\n' >"$work/zones.yaml"
ctl zones apply "$work/zones.yaml" --yes >/dev/null
ctl verify >/dev/null
ctl health --wait >/dev/null

ctl scan -o json >"$out/rows.jsonl"
# One node dies, the others stop: logs to be replayed, and logs that were closed.
kill -9 "${pids[3]}"
for p in "${pids[@]:0:3}"; do kill "$p"; done
wait "${pids[@]}" 2>/dev/null || true
pids=()
tar -C "$work" --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner --exclude=LOCK -cf - n1 n2 n3 n4 | gzip -9n >"$out/cluster.tar.gz"
ls -l "$out"
