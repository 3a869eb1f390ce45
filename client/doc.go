// Package client is the Go API of Shardd: a key-value store whose handle is a range of keys.
//
//	db, err := client.Open(ctx, []string{"127.0.0.1:7001"})
//	users := db.Prefix([]byte("users/"))
//	version, err := users.Put(ctx, []byte("users/ada"), []byte("lovelace"))
//	v, err := users.Get(ctx, []byte("users/ada"))
//
// A Range works on the keys within its bounds and refuses every other key before any I/O. Single-key operations,
// Batch, Update and View are strictly serializable, whatever shards their keys lie in. Scan and MultiGet are linearizable
// row by row; View and DB.Snapshot read one moment. DeleteAll is atomic shard by shard.
// The options AtFollower and Stale let any replica serve a read, the nearest one first.
//
// Errors of operations are *OpError. With errors.Is they match one of the sentinels of this package or, for a watch or a
// mirror whose context has ended, the error of the context. ErrAmbiguous is the only one after
// which a write may have happened; every other error of a write is definite. The client itself repeats reads and writes
// until the context's deadline (or the default of WithTimeout), and a write that is repeated happens once. So callers need
// no retry loop of their own.
//
// WithTracerProvider, WithRegisterer and WithHooks show what operations take. Package clienttest runs a cluster with faults
// inside a test, and the directory examples has whole programs.
//
// The package never caches values, and keeps no state on disk.
package client
