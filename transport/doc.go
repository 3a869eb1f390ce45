// Package transport carries batches of Raft messages between stores, and raw frames between clients and nodes. It may drop
// messages, and it never blocks the caller. It looks at a message's type only to choose a lane. It does not carry Raft
// snapshots: package snapshotter streams those. What the Go client needs too is declared in internal/rpc (see shared.go).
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
// # TLS
//
// The type TLS builds the gRPC options for both ends. A server tells TLS from plain text by the first byte. TLS runs below
// package intake, which inspects the decrypted data. The certificate identifies the other end: handlers get the identity from
// CallerOf, and a dialer sends a call or stream only to the intended node. These checks run when a connection or stream opens,
// so the only cost per frame is encryption.
//
// # Buffers
//
// Outbound headers are in pooled buffers, which gRPC owns after SendMsg. Entry data is passed by reference and must not change
// after Send. Inbound frames are left to the GC, because decoded entries and contexts point into them, as does any data that
// Handler.Step keeps.
package transport
