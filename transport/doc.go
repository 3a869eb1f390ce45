// Package transport carries batches of Raft messages between stores. It may drop messages, and it never blocks the caller. It
// looks at a message's type only to choose a lane. It carries neither Raft snapshots, which package snapshotter streams, nor the
// operations of clients (internal/rpc).
//
// Only Shardd uses this package. Its API can change in any release.
//
// # Lanes
//
// A store opens two connections, called lanes, to every store that it sends to:
//
//	Send ──┬─ bulk lane ──── queue ── goroutine ── connection ── /shardd.v1.Peer/Bulk      MsgApp, MsgAppResp
//	       └─ control lane ─ queue ── goroutine ── connection ── /shardd.v1.Peer/Control   votes, TimeoutNow, heartbeats
//	             ├ heartbeats without context wait for the next HeartbeatWindow: one compact frame for all groups
//	SendLiveness ┴ only the latest liveness message is kept; it is sent immediately, before everything else
//
// So a heartbeat never waits behind appends, and a dead peer blocks only its own two goroutines. The first message wakes the
// goroutine of an idle lane. The goroutine yields once so that other workers can add their messages, and then sends everything
// that is queued. Each queue has a size limit in bytes, beyond which messages are dropped. A dropped MsgApp is reported to
// Handler.Unreachable, once per group until an append of that group is accepted again.
//
// # Links
//
// The first frame in each direction is a Hello. No Raft message is decoded until both sides have accepted it. A store refuses a
// peer, with a reason (see Refusal), if the peer belongs to another cluster, expects another store, has a lower incarnation than
// before, or has the same incarnation as another process (a copied data directory). The accepting side acknowledges pings, every
// 256 KiB of frames, and any second in which bytes have arrived. So the dialing side detects a half-open connection
// within seconds, but keeps a thin link however long a frame takes.
//
// # Buffers
//
// Outbound headers are in pooled buffers, which gRPC owns after SendMsg. Entry data is passed by reference and must not change
// after Send. Inbound frames are left to the GC, because decoded entries and contexts point into them, as does any data that
// Handler.Step keeps.
package transport
