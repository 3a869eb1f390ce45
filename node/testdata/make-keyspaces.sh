#!/usr/bin/env bash
# make-keyspaces.sh BIN OUT [PORT]: writes OUT/keyspaces.tar.gz with the shardd and shardctl of a release. The archive has the data
# directory of a node that was killed, its backup, and what its clients were told. See README.md here.
set -euo pipefail
bin=$(cd "$1" && pwd) port=${3:-22400}
mkdir -p "$2"
out=$(cd "$2" && pwd) work=$(mktemp -d) pid=
finish() { [ -z "$pid" ] || kill "$pid"; wait; rm -rf "$work"; }
trap finish EXIT
cd "$work"
mkdir backups
(umask 077 && printf '%s\n' "$(printf '0123456789abcdef%.0s' 1 2 3 4)" >backup.keys)

addr=127.65.5.1:$port web=127.65.5.1:$((port + 1)) gateway=127.65.5.1:$((port + 2))
ctl() { "$bin/shardctl" --endpoints "$addr" --timeout 60s "$@" >/dev/null; }
token=
etcd() { curl -sS --fail-with-body -H "Authorization: $token" "http://$gateway/v3/$1" -d "$2" && echo; }
b64() { printf %s "$1" | base64 -w 0; }
put() { etcd kv/put "{\"key\": \"$(b64 "$1")\", \"value\": \"$(b64 "$2")\", \"lease\": \"${3:-0}\"}" >/dev/null; }
list() { etcd kv/range "{\"key\": \"AA==\", \"range_end\": \"AA==\", \"revision\": \"$1\"}"; }

"$bin/shardd" start --data-dir n1 --listen "$addr" --http "$web" --etcd-listen "$gateway" --etcd-keyspace test --memtable 1MiB \
  --cache 1MiB --disk-reserve -1 --balance=false --backup-dir "$work/backups" --backup-key-file backup.keys >n1.log 2>&1 &
pid=$!
for _ in $(seq 600); do ctl version 2>/dev/null && break || sleep 0.1; done
ctl init
ctl keyspace create test

# Keys with a history, a deleted key, a short and a long lease, and a compaction.
etcd lease/grant '{"ID": "1", "TTL": "120"}' >/dev/null
etcd lease/grant '{"ID": "2", "TTL": "86400"}' >/dev/null
for i in 1 2 3; do put overwritten "value $i"; done
put deleted value
put short value 1
put long value 2
etcd kv/deleterange "{\"key\": \"$(b64 deleted)\"}" >/dev/null
etcd kv/compaction '{"revision": "3"}' >/dev/null

# The user reader may read one key. Each password is the name of its user.
etcd auth/role/add '{"name": "reader"}' >/dev/null
etcd auth/role/grant "{\"name\": \"reader\", \"perm\": {\"permType\": \"READ\", \"key\": \"$(b64 long)\"}}" >/dev/null
for user in root reader; do
  etcd auth/user/add "{\"name\": \"$user\", \"password\": \"$user\"}" >/dev/null
  etcd auth/user/grant "{\"user\": \"$user\", \"role\": \"$user\"}" >/dev/null
done
etcd auth/enable '{}' >/dev/null
token=$(etcd auth/authenticate '{"name": "root", "password": "root"}' | jq -r .token)
printf %s "$token" >root-token.txt

# Only the archive has the last value of the key, because the backup of its schedule is older.
await_restore_point() { # await_restore_point TIME
  for _ in $(seq 60); do
    ctl put tick "$SECONDS" # an idle cluster makes few restore points
    ctl backup restore continuous --at "$1" tick --prefix --to-prefix unused --dry-run 2>restore.log && return
    sleep 1
  done
  cat restore.log >&2
  return 1
}
ctl put tick 0
ctl backup schedule set continuous continuous --cron @weekly --continuous
await_restore_point latest
put overwritten "value 4"
await_restore_point "$(date -u +%Y-%m-%dT%H:%M:%S.%NZ)"

list 3 >past.json
list 0 >present.json
ctl backup create prod

curl -sS --fail-with-body -X PUT -H 'Idempotency-Key: first' -d value -D put.headers "http://$web/v1/kv/once" >/dev/null
tr -d '\r"' <put.headers | awk 'tolower($1) == "etag:" { print $2 }' >put-version.txt
kill -9 "$pid"
wait "$pid" 2>/dev/null || true
pid=
tar --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner --exclude=LOCK -cf - n1 backups backup.keys ./*.json ./*.txt |
  gzip -9n >"$out/keyspaces.tar.gz"
ls -l "$out/keyspaces.tar.gz"
