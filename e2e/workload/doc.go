// Package workload has the clients that tests run against a cluster while they inject faults. Registers reads and writes
// single keys. Transactions runs a bank, a unique index, append-only lists, expiring rows, watches and long snapshots.
// Orders checks that readers keep the order of writes.
// RequestIDs repeats writes over unary gRPC and HTTP. Keyspace, LimitedKeyspace, LockService and Tenants use etcd's API, and
// WideRanges reads and deletes the keys around them. All check what their clients saw, and fail the test if the store broke a guarantee.
// Chain and Rows check copies of a cluster, such as restore points.
//
// The package reaches the cluster only through its public APIs. It never starts a node or injects a fault, so it works with real
// processes and inside testing/synctest alike.
package workload
