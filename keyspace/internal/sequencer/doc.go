// Package sequencer orders the writes of a keyspace, times its leases and purges its history. It serves no reads and opens no connection.
//
// The node that leads the shard of the head runs the sequencer. One goroutine takes the waiting requests, evaluates them in order as a
// group, and commits the group together with a new head:
//
//	requests ─> queue ─> evaluate ─> propose ─> in flight ─> land ─> responses, watches
//	                        ^           │                     │
//	                        └───────────┘                     └─> indexer ─> the other shards
//	                 the next group sees this one
//
// A keyspace in one shard writes its rows in that batch. A split keyspace appends them to a log in the head's shard instead, which package
// tail indexes later. Either way a write takes one round of consensus. Only a keyspace with a log has several groups in flight, because
// the tail is what shows a group the rows of those before it.
//
// Safety never depends on leadership. A sequencer begins its term by writing the head, and each of its batches is conditional on the
// head that it has last proposed (K1). Of two sequencers, one thus fails, and its requests are sent again. A response without a batch waits
// for a read of the head that confirms the term (K2, K3). Nothing that a sequencer has cached outlives its term.
//
// All writes wait while the sequencer does. It therefore never spools a response, hashes a password or takes turns with the scans of
// clients. A request that needs a shard without a quorum is set aside. Renewals of short leases bypass the queue altogether.
//
//	host.go       the terms of one keyspace on one node
//	queue.go      requests, their queue, and parking
//	sequencer.go  one term: the takeover and the loop
//	group.go      evaluating the requests of a group
//	admission.go  which limits apply to a request, and the wait for room
//	commit.go     proposing and landing groups
//	gather.go     the wait for busy clients between two groups
//	log.go        when a keyspace has a log, and its indexer
//	large.go      a change that needs several batches
//	leases.go     leases and their timers
//	renewals.go   confirming the term for many renewals at once
//	stalls.go     the time in which leases run, which leaves out freezes of the process
//	handover.go   what a sequencer tells its successor about leases
//	purge.go      compaction, and the deletion of compacted rows
//	history.go    the compactions that a keyspace makes itself, for the history age and for the quota
//	holds.go      keeping the history for a long read
//	full.go       what a keyspace serves at its quota and on a full disk
//	users.go      the check of each request against the users
//	tenants.go    the users' shares of the quota
//
// Lock order: Host.mu, and then any one of the other locks. No lock is held while a goroutine waits.
package sequencer
