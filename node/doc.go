// Package node builds a running Shardd node from a Config. It opens the engine and the ports, creates the parts of the node,
// gives each part its dependencies, and starts and stops the parts in order. The work itself is done by the packages below.
//
// These packages serve clients:
//
//	serve     reads and writes, as unary RPCs and as batched streams
//	txn       batches that span shards, with two-phase commit
//	views     consistent read snapshots across shards
//	watch     watches
//	backups   backups and their schedules
//	restore   restores from backups
//	console   the web console
//
// The packages in node/internal run the cluster. None of them imports package node.
//
//	cluster     finds and calls other nodes and leaders
//	membership  init, join, rollback detection, store liveness and upgrades
//	shardops    splits, merges, replica changes and verification of one shard
//	report      sends this node's status to the meta leader
//	control     the meta leader's work: collecting reports, the shard index and the placement driver
//	eventlog    the list of events that the console shows
//	recovery    recovery of shards that have lost their quorum
//	admin       the handlers of AdminService
//	diagnose    the measurements for `shardctl doctor` and `shardctl locks`
//	health      health checks and readiness
//	keyspace    keyspaces: etcd's revisions, watches and leases on ordinary rows; its doc.go maps the packages below it
//	etcdapi     the port that serves etcd's API
//	httpapi     the HTTP API for data, which calls the handlers of gRPC
//	inproc      the calls from HTTP to the handlers of gRPC, for the etcd port, the HTTP API and the console
//	authz       authorization, quotas and the audit log
//	fence       keeps clients away from the rows of keyspaces
//	caller      the identity of the caller of an RPC
//	decoding    the limits on the memory of decoded requests
//	profiles    the pages below /debug/pprof/
//	rpcpolicy   the table of who may call each RPC and whether it may be retried
//
// # Start
//
//  1. New opens the engine and binds the ports (node.go).
//  2. Run starts the gRPC and HTTP servers. An empty node waits until init or join has written its ident, the record that holds
//     the ids of the cluster and of the node. An embedded node runs init by itself (embedding.go).
//  3. The node asks its peers whether its data directory is an old copy, and exits if it is.
//  4. The node syncs a new incarnation and creates its parts (wiring.go).
//  5. The store, the transport and the client services start, and then the background loops (member.go).
//
// The process may die at any point. Every loop resumes from the state on disk or in the meta shard.
//
// # Stop
//
//  1. The node reports that it is not ready and transfers its leaderships. It still serves requests. Meanwhile it ends the
//     streams at the etcd port, and waits for the calls in flight there.
//  2. The background loops stop.
//  3. The node rejects new operations, ends the streams of clients, and waits for the requests in flight.
//  4. The calls of the HTTP API end and the gRPC server stops, and then the store and the transport.
//  5. The HTTP server stops, and the engine is closed.
//
// After a fatal error or Kill, the node neither transfers its leaderships nor waits for requests.
package node
