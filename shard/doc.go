// Package shard owns the replicas of one store and drives their Raft groups. In one pass, a worker handles the messages, ticks,
// proposals and reads of many groups, and writes one synced batch for all of them. A separate pool applies committed entries.
//
// This package and those below it are parts of a Shardd node. Their API is not promised, and can change in any release. Programs
// use package client, or package embed to run a node.
//
// The package declares the interfaces that it needs (Sender, Waiter) and never imports the transport, the placement driver or
// the router. It never blocks on the network, never sends a vote or an acknowledgement that a crash could undo, and never
// acknowledges a write before a quorum has it on disk.
//
// # Files
//
// The prefix of a file's name says to which part it belongs. The last column names the field of [Store] that holds the subject's
// state, if there is one.
//
//	store, config, metrics                the store, its settings, errors and metrics
//	replica, replica_states               the state of a replica, and its invariants
//	replica_worker                        what only its worker touches, grouped by owner
//	replica_table                         lookup by shard and key                               replicas
//
//	pass_worker, pass_overlap             a worker's pass; work that continues during a sync
//	pass_inbox, pass_outbox               incoming and outgoing Raft messages
//	pass_flow                             flow control of appends, for each peer
//	pass_quiesce, pass_steady             which replicas get ticks; writes without them
//
//	write_propose, write_apply            the path of a write, which write_trace samples
//	write_deferred                        busy followers apply several entries together
//	write_admit                           backpressure while compactions are behind             admissions
//	write_overload, write_priority        load shedding; background work that yields            admissions
//	write_locks, write_intents            the store's side of package isolation                 locks
//
//	read_index, read_follower             when a read may run                                   asks
//	read_rows, read_seek, read_summary    reading rows, at the present or at a version; counts and estimates
//	read_versions, read_ceiling           versions to read at, and how they outlast a leader    ceiling
//	read_pause, read_reservation          write pauses for consistent read snapshots            pauses
//	read_feeds                            the history, and watches                              feeds
//
//	lead_lease, lead_election             leader leases, elections
//	lead_slow_elections                   longer timeouts while a quorum needs a slow disk
//	lead_pacing                           how many elections run at once, and which go first
//	lead_liveness                         heartbeats between stores                             peerStores
//	lead_transfer, lead_rank              leadership transfers, and which store should lead
//
//	life_cycle, life_uninitialised        creation and replacement of replicas                  lifecycle
//	life_membership                       configuration changes
//	life_snapshot                         sending and installing Raft snapshots                 installs
//	life_remove, life_recover             removal of replicas; recovery from a lost quorum      lifecycle
//	life_orphans                          replicas that may no longer be members                suspects
//	life_fault, life_verify               stopping damaged replicas; comparing checksums        faults
//
//	range_boundary                        commands that change more than one state machine
//	range_split, range_merge              splits and merges                                     merges
//	range_ingest                          bulk loading of staged tables                         ingestions
//	range_restoring                       keeps readers away from unfinished restores
//
//	upkeep_compact, upkeep_catchup        Raft log truncation; the log after a Raft snapshot
//	upkeep_backlog                        logs for members that are away or lag                 claims
//	upkeep_expiry                         removal of expired rows                               sweeper
//	upkeep_requests                       removal of old request records
//	upkeep_space                          full disks, here and on other stores                  space
//
//	report_status                         the status of replicas, and what has changed          changes
//	report_size, report_load              the size and load of a shard
//	report_standing                       what leaders tell about followers and refused puts
//
// The decisions that need nothing of a replica's insides are pure packages in internal: size and loadstats measure a shard, space
// has the policy for full disks, and sweep schedules the removal of expired rows and request records.
//
// # Threads
//
//	callers                          workers (sched.Pool, key = shard)          apply workers (sched.Pool, key = shard)
//	-------                          ---------------------------------          ---------------------------------------
//	Step, Write, ReadIndex           process: pass over up to 256 groups        process: entries of many groups
//	   | lock of one inbox              drain inbox, tick, propose, read           Machine.Apply -> one batch
//	   +--> replica.in -------------->  Ready; append to the pass's batch          Commit, unsynced
//	                                    early messages -> Sender                   publish descriptor, applied index
//	                                    committed entries --> replica.applyQueue   complete writes and reads
//	                                    Advance
//	ticker --> worker.mu.ticks ------>  CommitAsync ---- engine's sync waiter
//	                                    finishSynced <-- worker.mu.synced
//	                                       held messages -> Sender
//
// The life-cycle goroutine commits creations, removals and recoveries of replicas (life_cycle.go). It also commits boundary
// commands, such as splits (range_boundary.go); apply stops at such an entry until the command is committed. Another goroutine installs
// Raft snapshots, which takes longer (life_snapshot.go). Both touch a replica only while its worker has parked it, and both replace
// the replica object instead of modifying it. Admission control, the sweeper and the rotator have their own goroutines, which
// submit writes.
//
// ReadNow reads on its caller's goroutine, using state that the worker has published: the lease, the commit and applied indexes,
// and the descriptor. Events about other stores go from the liveness Monitor to the workers through worker.mu.events.
//
// There is no goroutine and no timer per shard. Worker w owns every shard with shard % W == w. Only that worker touches the fields
// in replica.worker, so they have no lock. Apply workers own the state machines in the same way.
//
// # Life cycle of a Ready
//
//	step -> Ready -> [batch] -> send appends, hand what is durable to apply, Advance -> step -> Ready ...
//	                   |   \....... synced -> send acknowledgements; step those that have waited
//	                   + exclusive: in flight until the group's syncs are done; its inbox buffers (R1)
//
// While a group syncs, or its worker gathers the next batch, only replication is stepped into it (pass_overlap.go). A Ready that
// commits a conf change stays in flight until the change is applied (R2). If the apply queue is full, or the committed entries
// are not yet durable here, the Ready is advanced without them, and Raft offers them again (R7).
//
// A crash before the sync restores the state before the Ready; no message that depends on the Ready has been sent. After a crash
// between the sync and apply, the next start applies the entries from the Raft log.
//
// # Life cycle of a write
//
//	queued --propose--> proposed (entry, unbound) --Ready--> pending (term, index) --commit--> apply task --> response
//	  |  NotLeader, Busy, EpochMismatch, TimedOut:          |  another term's entry at that index: NotLeader
//	  |  it will never happen                               |  deadline, fault, stop: Ambiguous
//
// # Leases and quiescence
//
//	follower   step a leader's message --lease grant--> not ticked, shown no vote, sends lease acks
//	           --epoch ends, release--> queued for an election --its turn--> candidate
//	leader     lease acks --quorum--> lease: local reads --vote, later term, transfer--> withdrawn, followers released
//	both       awake --grant active or lease valid, no follower lags--> steady --idle--> quiesced --any visit--> steady
//	           steady --a lost message, or anything but writes--> awake
//
// Rules V1 to V13 in RULES.md give details. Without Config.Liveness there are no leases, and nothing quiesces.
//
// # States
//
// replica_states.go names the states of a replica and their invariants. Tests that are built with -tags invariants check them at every step.
//
// # Locks
//
// The lock order, outermost first, is Store.replicas, the locks of package isolation, replica.in, worker.mu, lifecycle.mu,
// replica.wait, replica.applyQueue, replica.state, the locks of the pools, and the lock of the Monitor. No lock is held during an
// engine commit, or during a call to the Sender, a Waiter or a callback.
package shard
