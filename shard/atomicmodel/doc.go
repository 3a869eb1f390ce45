// Package atomicmodel is an executable model of sessions, batches over several shards, transactions and snapshots: the
// rules A1 to A5, T1 to T17 and C1 to C5 (docs/design/atomic.md, views.md). It holds tests and nothing else. It shares no
// code with the product, so it checks the protocol and not its implementation.
//
// A world is up to six keys, their shards, three nodes and a few clients in virtual time. A seed decides all that happens
// in one walk. Shards split, freeze, merge and change their leaders. Routes are stale. Messages are lost or late, but never
// doubled: only clients send copies. Coordinators, recoverers and readers of snapshots die or sleep between any two steps.
// Clocks are wrong and jump, and session records expire.
//
//	world_test.go    time, processes, faults     router_test.go    messages, routes, retries
//	machine_test.go  apply, split, merge         leader_test.go    the log and the lock queue
//	batch_test.go    coordinators and recovery   client_test.go    writes, Update, View
//	read_test.go     the steps of a read         snapshot_test.go  holds and views
//	oracle_test.go   what must be true           cut_test.go       cuts with reservations
//	rules_test.go    what can be left out        state_test.go     runs that read one state
//	group_test.go    group commits               intent_test.go    commits that log in one shard
//
// The oracle applies a batch to its own rows at the moment at which the last part is prepared, so it needs no search. A
// write happens at most once, as a whole, with its conditions true and with higher versions. Its answer is true, and stays
// true. What a read, a View or a snapshot returns was true at one moment of its call. After the faults every operation
// must get a result without the help of a time-out, and no lock or record may be left. A batch under an intent happens
// before it is known to commit, so the oracle inserts it later, and checks again what was read since.
//
// The model leaves out raft and leases (see package leasemodel): an entry is committed and applied in one step, and a
// lease check is always right. It also leaves out what only serves fairness: claims, and the places of reads in the lock
// queue. The conditions of a batch come before its writes. A leader that rests after a hold refuses the next, where the
// product has the reader wait. Shards have no followers, so C6 is left out. So are the sums of counters, and the loss of old rows (T13).
//
// SHARDD_WALKS=n sets the number of walks, SHARDD_SEED=n runs one, SHARDD_TRACE=1 shows all of one that failed.
package atomicmodel
