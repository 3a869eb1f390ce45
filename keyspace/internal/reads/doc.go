// Package reads evaluates etcd's ranges, comparisons and transactions on the rows of one keyspace. It stores nothing, and it does not know
// where the rows come from: package tail chooses between the log, local replicas and other nodes.
//
// A read takes no snapshot and no lock:
//
//  1. It reads the head, which fixes its revision. One read of the head serves all callers that were waiting before it was sent.
//  2. It reads current rows. Each is as it was at that head or later. For a later one, it seeks the key's version at its revision.
//  3. It reads the versions. They never change, so any replica or cache may serve them.
//  4. If it has relied on the absence of a row, it reads the head again, because the purge may have deleted that row (K4).
//
// The result is linearizable because the first step is. A serializable read differs only in its context, which takes the head from a local
// replica.
//
// The sequencer evaluates writes with the same code. Its RevisionView has a Group, whose changes lie on top of the rows, and which
// takes the puts and deletions. It needs no fourth step, because it runs the purge itself.
//
//	reader.go    the steps above, for ranges and transactions
//	head.go      the shared read of the head
//	gets.go      concurrent gets, which share the other steps too
//	view.go      the keys at one revision
//	txn.go       etcd's rules for ranges, comparisons and transactions
//	validate.go  the checks of a request that need no data
//	scan.go      reading a range of any size in parts
//	spooled.go   responses that are built in a temporary file
package reads
