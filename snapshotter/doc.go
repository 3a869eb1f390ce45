// Package snapshotter streams Raft snapshots from store to store, within limits on rate and memory. It decides when a stream may
// run and how fast, but never whether a snapshot is needed. It contains no Raft logic: the Target checks and installs each
// snapshot.
//
// Only Shardd uses this package. Its API can change in any release.
//
// # One snapshot
//
//	sender                                         receiver
//	  Send: queued by priority
//	  a sending slot: Reserve{id, meta, size}  ->    Target.AcceptSnapshot, then wait for a slot and bytes
//	                                           <-    Granted{chunks, resume} or Declined{reason, wait}
//	  view pinned; Reserve{meta of the view}   ->    Target.AcceptSnapshot again, with what will be installed
//	  chunk by chunk, cut into parts           ->    assembled; Staging.Add: verified, appended to a table
//	                                           <-    Staged{chunks, bytes}
//	  Finish{chunks, bytes}                    ->    Staging.Finish, Target.InstallSnapshot
//	  Done(nil)                                <-    Installed
//
// The sender pins nothing before the first Reserve, so that a shard that waits long for its turn does not hold back compactions.
// The second Reserve describes the pinned state. A shard smaller than Config.SmallBytes is sent from Reserve to Finish without
// waiting for the grant, but the receiver may still decline it.
//
// The sender is the leader, or a follower that it has asked (see delegate.go).
//
// # Failures
//
//   - If the stream breaks, the sender keeps the pinned state and the receiver keeps the staged chunks, both for
//     Timeouts.Resume. The sender reconnects with the same id and resumes after the last staged chunk.
//   - A slow stream is no failure. The receiver responds every 2 s while bytes arrive, and the sender's timeout counts from the
//     last progress.
//   - If the receiver restarts, engine.Open removes the staged chunks. The receiver grants chunk 0, and the sender starts over
//     from the same pinned state.
//   - If the sender restarts, the receiver drops the staged chunks after Timeouts.Resume.
//   - If the stream breaks during the installation, the installation continues. The sender requests its result by id.
//   - If a chunk is damaged in transit, the receiver ends the stream without staging the chunk. The sender resumes a limited
//     number of times. If the source cannot be read, the snapshot fails with engine.ErrCorrupt.
//
// # Isolation from other traffic
//
// A snapshot never delays heartbeats, votes or appends. Config.Dial must return a connection that carries only snapshots (see
// DialOptions), and all work runs on this package's goroutines. Data passes in slices of 256 KiB through two token buckets, one
// for sending and one for receiving. Their rates are fixed, or adapt to the store's load (see pace.go). Memory for a chunk is
// reserved from a separate budget before the chunk is built or received.
package snapshotter
