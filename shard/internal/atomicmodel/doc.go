// Package atomicmodel is an executable model of sessions, batches over several shards, transactions and snapshots: the
// rules A1 to A5, T1 to T12, T14 to T27, C1 to C5 and E1 (RULES.md in shard, node/internal/kv/txn and views). It holds only
// tests, and shares no code with the product, so it checks the protocol and not its implementation.
//
// A world is up to six keys, their shards, three nodes and a few clients in virtual time. A seed decides all of one walk.
// Shards split, freeze, merge and change leaders. Nodes restart, alone or together. Routes are stale, and messages are lost
// or late. Coordinators die or sleep between any two steps. Clocks are wrong and jump, and session records expire.
//
//	world_test.go    time, processes, faults     router_test.go    messages, routes, retries
//	machine_test.go  apply, split, merge         leader_test.go    terms and the lock queue
//	log_test.go      entries in flight           floor_test.go     floors and ceilings
//	batch_test.go    coordinators, recovery      client_test.go    writes, repeated reads
//	read_test.go     the steps of a read         run_test.go       Update, View, Begin
//	snapshot_test.go holds and views             cut_test.go       cuts with reservations
//	group_test.go    group commits               intent_test.go    commits in one entry
//	choice_test.go   scans, MultiGet, tokens     order_test.go     the order of writes
//	stamped_test.go  stamped keys                standby_test.go   the steps of a standby
//	expiry_test.go   TTLs in reads at a version
//	oracle_test.go   what must be true           rules_test.go     what can be left out
//
// The oracle keeps two orders, so it needs no search. In real time, a batch happens when its last participant is prepared, or when
// its intent's last rechecks begin. It happens at most once, whole, and with its reads true. What a read, a View, a
// read-only Commit or a snapshot returns was true at one moment of its call. In the order of versions, every transaction
// and every run sees exactly the writes up to its version, and no later write gets a version below a read or a watermark.
// Begin covers all acknowledged writes. A read at a version never waits for a later write. After the faults every
// operation must end without a time-out, and no lock or record may be left.
//
// In two walks of five, nodes have floors. Scans, MultiGet and tokens then get their versions from an opening, the nodes, probes
// or the overlap of gets, and have exactly the writes up to that version. One client's writes get rising versions. Stamped keys rise
// in the order of their acknowledgements, stay in their shard, and appear behind no reader. A write that is sent after the first
// response of a scan or a Begin gets a higher version than that reader's. The oracle waives the check of a Commit that relies on T23
// only in these cases:
//
//   - A node that the reader has given up, or that has restarted since its response, leads a shard when the reader responds.
//   - Two of the three nodes were given up or have restarted.
//
// Some of these walks have a standby, whose readers never have a part of a step. Others have TTLs, and clocks that differ but never jump.
// A row that a reader has hidden stays gone, unless its leader's clock had no part in the reader's time of expiry. Readers of one version
// have the same rows, unless the later one meets a clock that is behind that time.
//
// The model leaves out raft and leases (see package leasemodel): a lease check is always right, a split or a freeze takes
// one step, and a timestamp knows the highest version of an entry. Followers serve no reads (C6). No TTL is extended, and
// the history is never lost (T13). Nodes accept any version of a read, and a reader gives up where
// the product would go on without a silent shard. No shard has only one voter, so the nodes need not show that they lead all shards.
// T23 is checked without intents. An opening and a scan of stamped keys take one step. Claims, which only serve fairness, counters,
// and grants are left out.
//
// SHARDD_WALKS=n sets the number of walks, SHARDD_SEED=n runs one, SHARDD_TRACE=1 shows all of one that failed.
package atomicmodel
