// Package shard owns the replicas of one store and drives their raft groups. One pass of a worker handles the messages,
// ticks, proposals and reads of many groups, with one synced batch for all of them. State machines are applied in a pool
// of their own. The package declares the interfaces that it needs (Sender, Waiter), and never imports the transport, the
// placement driver or the router. It never blocks on the network, never sends a vote or an acknowledgement that a crash
// could undo, and never answers a write before a quorum has it on disk.
//
// # Where to find what
//
//	store, config, replica, metrics    the store and its settings, what a replica consists of
//	worker, overlap, inbox, outbox     the pass of a worker, what goes on during a sync, messages in and out
//	propose, apply, trace              the way of a write; tracked: what else a leader proposes
//	reads, follower_reads              the ways of a read
//	hold                               one moment of many shards
//	feeds                              rows and changes for watches
//	lease                              leader's and follower's side of a lease
//	election, liveness, quiesce        who campaigns when, events about whole stores, idle groups
//	transfer, membership               leaderships and members that change
//	lifecycle, uninitialised, remove   how replicas come and go; orphans: how lost ones are found
//	boundary, split, merge             commands in a log that change more than one shard
//	snapshot, compact                  followers that are far behind, and the length of logs
//	fault, recover, space, verify      what goes wrong: damage, lost quorums, full disks, replicas that differ
//	status, size, load                 what a store reports about its replicas
//
// Store, worker and replica keep to what all others need. What has state of its own is a part of one of them:
//
//	Store      lifecycle, installs, faults, merges, space, peerStores, suspects, asks, changes
//	worker     outbox, wakeQueue, transfers, strains, logCompactor, applyWorker
//	replica    inbox, applyQueue, waiting, followerReads, shardSize, load, and replicaWorker, which only the worker touches,
//	           with followerSnapshots and trackedEntries
//
// Parts of the store that have exported methods are embedded in it.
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
// The life-cycle goroutine commits creations, removals and recoveries of replicas (lifecycle.go), and the boundary
// commands of the logs (boundary.go), at which apply halts until their step is committed. Another goroutine installs
// snapshots, which takes longer (snapshot.go). Both touch a replica only while it is parked on its worker, and replace the
// replica object rather than change it.
//
// ReadNow reads on its caller's goroutine, by what the worker has published: the lease, the commit and applied indexes,
// and the descriptor. Events about other stores go from the Monitor to the workers by worker.mu.events.
//
// There is no goroutine and no timer per shard. Worker w owns every shard with shard % W == w. The fields in
// replica.worker belong to it and have no lock. Apply workers own the Machine in the same way.
//
// # Life of a Ready
//
//	step -> Ready -> [batch] -> send appends, hand what is durable to apply, Advance -> step -> Ready ...
//	                   |   \....... synced -> send acknowledgements; step those that have waited
//	                   + exclusive: in flight until the group's syncs are done; its inbox buffers (R1)
//
// While a group syncs, or its worker gathers the next batch, only replication is stepped into it (overlap.go). A Ready that
// commits a conf change stays in flight until the change is applied (R2). If apply has no room for the committed entries,
// or they are not durable here yet, the Ready is advanced without them, and raft offers them again (R7).
//
// A crash before the sync leaves the state before the Ready, and nobody has been promised anything else. A crash after the
// sync and before apply leaves a log that the next start applies.
//
// # Life of a write
//
//	queued --propose--> proposed (entry, unbound) --Ready--> pending (term, index) --commit--> apply task --> answer
//	  |  NotLeader, Busy, EpochMismatch, TimedOut:          |  another term's entry at that index: NotLeader
//	  |  it never will happen                               |  deadline, fault, stop: Ambiguous
//
// # Leases and quiescence
//
//	follower   step a leader's message --lease grant--> not ticked, shown no vote, answers stamped
//	           --epoch ends, release--> queued for an election --its turn--> candidate
//	leader     stamped answers --quorum--> lease: reads alone --vote, later term, transfer--> withdrawn, followers released
//	both       idle, grant active or lease valid, nobody lacks anything --> quiesced --anything--> awake
//
// These are the rules V1 to V13 (docs/design/rules.md). Without Config.Liveness there are no leases, and nothing quiesces.
//
// # Locks
//
// Order, outermost first: Store.replicas, replica.in, worker.mu, lifecycle.mu, replica.wait, replica.applyQueue, replica.state,
// then those of the pools, the Monitor's. None is held while calling the engine for a commit, the Sender, a Waiter or a
// callback.
package shard
