// Package shard owns the replicas of one store and drives their Raft groups. In one pass, a worker handles the messages, ticks,
// proposals and reads of many groups, and writes one synced batch for all of them. A separate pool applies committed entries.
//
// The package declares the interfaces that it needs (Sender, Waiter) and never imports the transport, the placement driver or
// the router. It never blocks on the network, never sends a vote or an acknowledgement that a crash could undo, and never
// acknowledges a write before a quorum has it on disk.
//
// # Files
//
// The last column names the part of [Store] that holds the subject's state, if there is one.
//
//	store.go, config.go, metrics.go   the store, its settings, errors and metrics
//	replica.go, replica_table.go      the state of a replica; lookup by shard and key       replicas
//	worker.go, overlap.go             a worker's pass; work that continues during a sync
//	inbox.go, outbox.go               incoming and outgoing Raft messages
//	flow.go                           flow control of appends, for each peer
//	propose.go, apply.go, trace.go    the path of a write
//	deferred.go                       busy followers apply several entries together
//	admit.go                          backpressure while compactions are behind             admissions
//	overload.go, priority.go          load shedding; background work that yields            admissions
//	reads.go, follower_reads.go       when a read may run                                   asks
//	rows.go, seek.go                  reading rows, at the present or at a version
//	locks.go, intents.go              the store's side of package isolation                 locks
//	versions.go, ceiling.go           versions to read at, and how they outlast a leader    ceiling
//	hold.go, reservation.go           write pauses for consistent read snapshots            holds
//	feeds.go                          rows and changes for watches                          feeds
//	expiry.go                         removal of expired rows                               sweeper
//	requests.go                       removal of old request records                        rotator
//	lease.go, election.go             leader leases, elections
//	slow_elections.go                 longer timeouts while a quorum needs a slow disk
//	quiesce.go, steady.go             which replicas get ticks; writes without them
//	pacing.go                         how many elections run at once, and which go first
//	liveness.go                       heartbeats between stores                             peerStores
//	transfer.go, membership.go        leadership transfers, configuration changes
//	lifecycle.go, uninitialised.go    creation and replacement of replicas                  lifecycle
//	remove.go, recover.go             removal of replicas; recovery from a lost quorum      lifecycle
//	orphans.go                        replicas that may no longer be members                suspects
//	boundary.go, split.go             commands that change more than one shard; splits
//	merge.go                          merges                                                merges
//	ingest.go                         bulk loading of staged tables                         ingestions
//	restoring.go                      keeps readers away from unfinished restores
//	snapshot.go                       sending and installing Raft snapshots                 installs
//	compact.go, catchup.go            Raft log truncation; followers that lag
//	fault.go, verify.go               stopping damaged replicas; comparing checksums        faults
//	space.go                          full disks, here and on other stores                  space
//	status.go, load.go                status, size and load of replicas                     changes
//	standing.go                       what leaders tell about followers and refused puts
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
// The life-cycle goroutine commits creations, removals and recoveries of replicas (lifecycle.go). It also commits boundary
// commands, such as splits (boundary.go); apply stops at such an entry until the command is committed. Another goroutine installs
// Raft snapshots, which takes longer (snapshot.go). Both touch a replica only while its worker has parked it, and both replace
// the replica object instead of modifying it. Admission control, the sweeper and the rotator have their own goroutines, which
// submit writes.
//
// ReadNow reads on its caller's goroutine, using state that the worker has published: the lease, the commit and applied indexes,
// and the descriptor. Events about other stores go from the liveness Monitor to the workers through worker.mu.events.
//
// There is no goroutine and no timer per shard. Worker w owns every shard with shard % W == w. Only that worker touches the fields
// in replica.worker, so they have no lock. Apply workers own the state machines in the same way.
//
// # Life of a Ready
//
//	step -> Ready -> [batch] -> send appends, hand what is durable to apply, Advance -> step -> Ready ...
//	                   |   \....... synced -> send acknowledgements; step those that have waited
//	                   + exclusive: in flight until the group's syncs are done; its inbox buffers (R1)
//
// While a group syncs, or its worker gathers the next batch, only replication is stepped into it (overlap.go). A Ready that
// commits a conf change stays in flight until the change is applied (R2). If the apply queue is full, or the committed entries
// are not yet durable here, the Ready is advanced without them, and Raft offers them again (R7).
//
// A crash before the sync restores the state before the Ready; no message that depends on the Ready has been sent. After a crash
// between the sync and apply, the next start applies the entries from the Raft log.
//
// # Life of a write
//
//	queued --propose--> proposed (entry, unbound) --Ready--> pending (term, index) --commit--> apply task --> answer
//	  |  NotLeader, Busy, EpochMismatch, TimedOut:          |  another term's entry at that index: NotLeader
//	  |  it will never happen                               |  deadline, fault, stop: Ambiguous
//
// # Leases and quiescence
//
//	follower   step a leader's message --lease grant--> not ticked, shown no vote, answers stamped
//	           --epoch ends, release--> queued for an election --its turn--> candidate
//	leader     stamped answers --quorum--> lease: local reads --vote, later term, transfer--> withdrawn, followers released
//	both       awake --grant active or lease valid, no follower lags--> steady --idle--> quiesced --any visit--> steady
//	           steady --a lost message, or anything but writes--> awake
//
// Rules V1 to V13 in docs/design/rules.md give details. Without Config.Liveness there are no leases, and nothing quiesces.
//
// # States
//
// states.go names the states of a replica and their invariants. Tests that are built with -tags invariants check them at every step.
//
// # Locks
//
// The lock order, outermost first, is Store.replicas, the locks of package isolation, replica.in, worker.mu, lifecycle.mu,
// replica.wait, replica.applyQueue, replica.state, the locks of the pools, and the lock of the Monitor. No lock is held during an
// engine commit, or during a call to the Sender, a Waiter or a callback.
package shard
