// Package keyspace implements keyspaces. A keyspace behaves like an etcd cluster of its own: it has revisions, transactions,
// watches and leases. Its whole state is ordinary rows below one prefix, which the package reads and writes through the router,
// as any client does. It never uses the store or the engine. docs/design/keyspaces.md explains the design.
//
// Requests and responses are etcd's messages, and errors are etcd's gRPC statuses. The package does not authorize callers and
// serves no port: package etcdapi does both.
//
// # Writes
//
// The node that leads the shard of a keyspace's head row runs the keyspace's sequencer. Other nodes forward writes to it. The
// sequencer evaluates the waiting requests in order, and commits them as one group, in a batch that is conditional on the version
// of the head. If two nodes run a sequencer at once, one of them fails that condition, so safety never depends on leadership.
//
// # Reads
//
// Any node reads. It takes the revision from the head, and then reads the keys as they were at that revision. Versions never
// change, so a read needs no snapshot. It only has to check afterwards that the sweep has not deleted what it needed.
//
// # Files
//
//	service.go    the keyspaces that this node has open, and the loop that starts their sequencers
//	catalog.go    find, create, list and delete
//	activate.go   activation after a restore or a recovery, and repair
//	recovery.go   how a node learns of a recovery of lost quorums
//	check.go      the check that the rows agree with each other
//	snapshot.go   reading all rows as they were at one moment
//	admin.go      the RPCs of shardctl keyspace
//	metrics.go    the metrics
//	keyspace.go   one open keyspace, and the shared read of its head
//	rows.go       the keys of the rows, and access to them
//	records.go    the values of the rows
//	kv.go         the requests of etcd's KV and Lease services
//	validate.go   the checks of a request that need no data
//	txn.go        etcd's rules for ranges, comparisons and transactions
//	view.go       the keys at one revision
//	gets.go       concurrent gets, which read their rows together
//	versions.go   reading values
//	forward.go    the way from any node to the sequencer
//	peer.go       the calls that other nodes forward to this one
//	sequencer.go  the sequencer's queue and loop
//	group.go      the requests that one batch commits
//	large.go      a change that needs several batches
//	leases.go     leases and their timers
//	sweep.go      compaction, and the deletion of compacted rows
//	feed.go       the recent changes on this node, and who waits for them
//	watch.go      a stream of watches
//	export.go     snapshot files and hashes, as etcd makes them
//	sorter.go     sorting more keys than fit in memory
//	import.go     filling a new keyspace from etcd
//	memory.go     the caches, and the budget for requests and responses
//
// Lock order: Service.mu, Keyspace.mu, and then any one of the other locks. No lock is held while a goroutine waits.
package keyspace
