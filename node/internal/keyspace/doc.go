// Package keyspace implements keyspaces. A keyspace behaves like an etcd cluster of its own: it has revisions, transactions,
// watches and leases. Its whole state is ordinary rows below one prefix, which the package reads and writes through the router,
// as any client does. Only gets and serializable reads go straight to a local replica. docs/design/keyspaces.md explains the design.
//
// Requests and responses are etcd's messages, and errors are etcd's gRPC statuses. The package enforces the permissions of a
// keyspace's own users. It knows nothing of the access document and serves no port: package etcdapi does both.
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
// # Packages
//
// The packages below this one receive only what they use, and none of them imports this one.
//
//	rows      the keys and values of the rows, and access to them
//	budget    the memory of requests and responses, and caches
//	versions  reading the keys of a revision, and their values
//	counts    counting the keys of a range without reading them all
//	spill     temporary files for responses and sorts that do not fit in memory
//	users     etcd's rules for users, roles, passwords and tokens
//	shares    what each caller uses of the queues and of the quota
//	catalog   finding a keyspace, and its state
//	watch     the recent changes on this node, and the streams of watches
//	locks     the Lock and Election services
//	export    snapshot files and hashes, as etcd makes them
//	manage    create, delete, check, activate, repair, replace and import; package node builds it beside the Service
//
// Package node/internal/testkeyspace runs these packages on one store, for the tests that need no node.
//
// # Files
//
//	service.go    the keyspaces that this node has open, and the loop that starts their sequencers
//	keyspace.go   one open keyspace, and the shared read of its head
//	kv.go         the requests of etcd's services
//	users.go      the row of the users, and the requests of the Auth service
//	permit.go     the check of each request against the users
//	validate.go   the checks of a request that need no data
//	limits.go     the limits on one request
//	errors.go     etcd's errors
//	txn.go        etcd's rules for ranges, comparisons and transactions
//	view.go       the keys at one revision
//	scan.go       reading a range of any size in parts
//	spilled.go    responses that are built in a temporary file
//	gets.go       concurrent gets, which read their rows together
//	serializable.go  reads from a local replica
//	status.go     what a node knows about a keyspace, with or without a quorum
//	forward.go    the way from any node to the sequencer
//	peer.go       the calls that other nodes forward to this one
//	sequencer.go  the sequencer's queue and loop
//	gather.go     the wait for busy clients between two groups
//	group.go      the requests that one batch commits
//	large.go      a change that needs several batches
//	leases.go     leases and their timers
//	renewals.go   many renewals at once
//	stalls.go     the time in which leases run, which leaves out freezes of the process
//	handover.go   what a sequencer tells its successor about leases
//	sweep.go      compaction, and the deletion of compacted rows
//	history.go    the compactions that a keyspace makes itself, for the history age and for the quota
//	full.go       what a keyspace serves at its quota and on a full disk
//	tenants.go    the users' shares of the quota
//	metrics.go    the metrics
//
// Lock order: Service.mu, Keyspace.mu, and then any one of the other locks. No lock is held while a goroutine waits.
package keyspace
