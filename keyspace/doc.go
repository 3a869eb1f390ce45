// Package keyspace implements keyspaces. A keyspace behaves like an etcd cluster of its own: it has revisions, transactions,
// watches and leases. Its whole state is ordinary rows below one prefix. docs/design/keyspaces.md explains the design.
//
// Only Shardd uses this package and those below it. Their API can change in any release.
//
// Requests and responses are etcd's messages, and errors are etcd's gRPC statuses. The package enforces the permissions of a
// keyspace's own users. It knows nothing of the access document and serves no port: package etcdapi does both.
//
// This package opens keyspaces and joins their parts. Any node serves a read itself, and forwards a write to the node that leads the
// shard of the keyspace's head row. The packages sequencer, reads and tail each begin with an account of how they work.
//
// # Packages
//
// The packages below this one receive only what they use, and none of them imports this one. A node's ports and wiring also use these:
//
//	rows      the keys and values of the rows, and access to them
//	budget    the memory of requests and responses, and caches
//	spool     temporary files for responses and sorts that do not fit in memory
//	users     etcd's rules for users, roles, passwords and tokens
//	catalog   finding a keyspace, and its state
//	manage    create, delete, check, activate, repair, replace and import; package node builds it beside the Service
//
// The others are in the folder internal:
//
//	tail      the log of a split keyspace, its indexing, and reading rows from local replicas
//	versions  reading the keys of a revision, and their values
//	counts    counting the keys of a range without reading them all
//	shares    what each caller uses of the queues and of the quota
//	watch     the recent changes on this node, and the streams of watches
//	reads     ranges, comparisons and transactions
//	sequencer the order of writes, leases and compaction
//	locks     the Lock and Election services
//	export    snapshot files and hashes, as etcd makes them
//
// Package node/testkeyspace runs these packages on one store, for the tests that need no node.
//
// # Files
//
//	service.go    the keyspaces that this node has open, and the loop that starts their sequencers
//	keyspace.go   one open keyspace
//	kv.go         the requests of etcd's services
//	users.go      the row of the users, and the requests of the Auth service
//	permit.go     the check of each read against the users
//	limits.go     the limits on one request
//	errors.go     etcd's errors
//	spooled.go    writes whose responses are built in a temporary file
//	serializable.go  reads from local replicas
//	status.go     what a node knows about a keyspace, with or without a quorum
//	forward.go    the way from any node to the sequencer
//	peer.go       the calls that other nodes forward to this one
//	renewals.go   many renewals at once
//	metrics.go    the metrics
//
// Lock order: Service.mu, Keyspace.mu, and then any one of the other locks. No lock is held while a goroutine waits.
package keyspace
