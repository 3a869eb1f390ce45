# Steps that the checks share. They reach a node at the default address, which is private to the network of each check.
set -euxo pipefail
export SHARDCTL_CONFIG=$PWD/contexts.yaml
unset SHARDCTL_ENDPOINTS SHARDCTL_CONTEXT

eventually() {
	local end=$((SECONDS + 180))
	until "$@"; do
		[ $SECONDS -lt $end ] || return 1
		sleep 1
	done
}

# fails_with TEXT COMMAND... expects the command to fail, and to print the text.
fails_with() {
	if "${@:2}" >out 2>&1; then return 1; fi
	grep -F "$1" out
}

# stop PID ends a node, and fails unless it exits with 0.
stop() {
	kill "$1"
	wait "$1"
}

# has_shared_files DIR looks for the files that clients in other languages, Prometheus and Grafana need.
has_shared_files() {
	local name
	for name in api/shardd/v1/{kv,watch,view,admin}.proto api/{service-config.json,openapi.yaml} monitoring/{alerts.yaml,dashboard.json}; do
		[ -s "$1/$name" ]
	done
}

# first_use SHARDCTL... makes a cluster, stores a value and reads it.
first_use() {
	"$@" init --timeout 2m
	"$@" version | grep -F "v$VERSION "
	"$@" put greeting hello --timeout 2m
	[ "$("$@" get --raw greeting --timeout 2m)" = hello ]
}

# write_old_data DIR has the last release write rows into several shards.
write_old_data() {
	"$OLD/shardd" start --data-dir "$1" &
	local node=$! key
	eventually "$OLD/shardctl" init --shards 4
	for key in 0 a é; do
		"$OLD/shardctl" put "$key" "old $key" --timeout 2m
	done
	stop $node
}

# finish_upgrade SHARDCTL... finalizes the upgrade of a node that runs on that data, and looks for the rows.
finish_upgrade() {
	local key
	"$@" health --wait --timeout 2m
	eventually "$@" upgrade finalize
	"$@" put greeting again --timeout 2m
	for key in 0 a é; do
		[ "$("$@" get --raw "$key" --timeout 2m)" = "old $key" ]
	done
}
