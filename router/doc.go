// Package router sends each operation to the leader of the shard that holds its keys, and recovers from stale routes.
//
// Only Shardd uses this package, in the Go client and in nodes. Its API can change in any release.
//
// Operations use routing keys. Every operation ends in one of four outcomes: done, not done, unknown, or invalid. The main
// parts:
//
//	cache    descriptors by key range; a newer epoch evicts the descriptors that it overlaps
//	policy   the table that maps responses and transport errors to actions; all retries and back-off are here
//	window   limits the writes in flight to an overloaded shard
//	near     chooses the nearest replica for reads that any replica may serve
//	Scan     reads a range across shards, in pages of limited size with a resume key, optionally in parallel
//	Estimate samples the shards of a range for its size, and for keys that divide it
//	DoMany   sends independent operations concurrently, in one frame per node
//	sessions the slots that make a retried write idempotent
//	Resolve  settles a write whose outcome is unknown
//	Divide   divides the steps of a batch by shard
//	ReadSet  records and validates a transaction's reads; Claim blocks other writers after repeated conflicts
//	Tracker  keeps the reads of one run at one version, which it moves forward while they hold
//	Past     finds a version that has every acknowledged write, reads at it, and has the nodes keep its history
//
// An error that matches ErrUnavailable, ErrOverloaded, ErrDiskFull, ErrCrossShard or ErrInvalid means that nothing was written
// and nothing will be. ErrAmbiguous means that a write may or may not have happened. The router retries such a write only if it
// has a session (rule S2). Reads are retried until the deadline.
//
// The package never opens a connection, does not depend on gRPC, and never inspects a value. Package mux is its Sender.
package router
