// Package client is the Go API of Shardd, a distributed key-value store. You read and write through a [Range], which is a handle
// on a range of keys.
//
//	db, err := client.Open(ctx, []string{"127.0.0.1:7400"})
//	users := db.Prefix([]byte("users/"))
//	version, err := users.Put(ctx, []byte("users/ada"), []byte("lovelace"))
//	v, err := users.Get(ctx, []byte("users/ada"))
//
// A Range rejects any key outside its bounds without contacting the cluster.
//
// # Transactions
//
// A transaction reads one state, and a conflict shows at its commit. There are two ways to run one:
//
//   - [Range.Update] and [Range.View] take a function, and run it again after a conflict.
//   - [Range.Begin] returns a transaction that you end yourself. [Range.BeginAt] starts another at the same version.
//
// # Consistency
//
//   - Single-key operations, [Range.Batch], [Range.Update] and [Range.View] are strictly serializable, even across shards.
//   - So is a transaction from [Range.Begin] that commits. [Range.Read] is one without a commit, and is so but for a rare case.
//   - [Range.Scan], [Range.Count] and [Range.MultiGet] return one state, as Read does. With [Latest] or [Stale], they may show a part of
//     a transaction.
//   - [DB.Snapshot] reads a consistent snapshot of many rows, for hours if necessary.
//   - [Range.DeleteAll] is atomic only within each shard.
//   - [Mirror.Wait] waits until a [Mirror] shows a write. [ReturnVersion] gives the version of a write that returns none.
//   - The options [AtFollower] and [Stale] let the nearest replica serve a read instead of the leader.
//
// # Errors and retries
//
// Operations return errors of type [*OpError]. Use errors.Is to match them against the error variables of this package. When the
// context of a watch or a mirror ends, the error matches the context's error instead.
//
// After [ErrAmbiguous], a write may or may not have happened. [DB.Resolve] determines which. After any other error,
// the write has not happened and never will. Only [Range.DeleteAll] may have cleared some of its shards.
//
// Callers need no retry loop, except for conflicts after [Range.Begin]. The client retries reads and writes until the context's
// deadline, or for the time of [WithTimeout] if the context has no deadline. A retried write is applied only once.
//
// # Monitoring and testing
//
// [WithTracerProvider], [WithRegisterer] and [WithHooks] report the latency and outcome of operations. Package clienttest runs a
// cluster inside a test and injects faults. The directory examples has complete programs.
//
// The package never caches values, and keeps no state on disk.
package client
