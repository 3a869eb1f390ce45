// Package node builds a running Shardd node from a Config. It opens the engine and the ports, creates the parts of the node,
// gives each part its dependencies, and starts and stops the parts in order. The work itself is done by the packages below.
//
// Config, and the types of its fields, are what package embed takes from users. The rest of this package's API is not promised.
//
// The parts are in four groups below node/internal. None of them imports package node.
//
// The group port receives requests. It may import the other three groups and package keyspace.
//
//	authz       authorization, quotas and the audit log
//	fence       keeps clients away from the rows of keyspaces
//	etcdapi     the port that serves etcd's API
//	httpapi     the HTTP API for data, which calls the handlers of gRPC
//	console     the web console
//	admin       the handlers of AdminService
//	diagnose    the measurements for `shardctl doctor` and `shardctl locks`
//	profiles    the pages below /debug/pprof/
//
// The group cluster runs the cluster. It may import the group call, and the packages below backup.
//
//	cluster     finds and calls other nodes and leaders
//	membership  init, join, rollback detection, store liveness and upgrades
//	shardops    splits, merges, replica changes and verification of one shard
//	report      sends this node's status to the meta leader
//	control     the meta leader's work: collecting reports, the shard index and the placement driver
//	recovery    recovery of shards that have lost their quorum
//	health      health checks and readiness
//
// The group kv serves rows. It imports no other group.
//
//	serve       reads and writes, as unary RPCs and as batched streams
//	txn         batches that span shards, with two-phase commit
//	views       consistent read snapshots across shards
//	watch       watches, and feeds from the archive
//
// The group call has what every RPC needs. It imports no other group.
//
//	caller      the identity of the caller of an RPC
//	rpcpolicy   the table of who may call each RPC and whether it may be retried
//	decoding    the limits on the memory of decoded requests
//	inproc      the calls from HTTP to the handlers of gRPC, for the etcd port, the HTTP API and the console
//	eventlog    the list of events that the console shows
//
// All groups may use audit, which writes the audit log, traffic, which counts requests for the console's charts, and otlp, which
// exports traces. Keyspaces, backups and the decisions about placement have top-level folders of their own.
//
// # The order of the parts
//
// newMember (wiring.go) creates the parts of a member in this order. A part receives only parts that come before it.
//
//	peers       the addresses of the other nodes, and the calls to them
//	store       liveness, the store, Raft snapshots, the transport, fences and reachability
//	routing     the directory of the meta shard, the nodes' reports, routes, the router and batches over shards
//	services    read snapshots, backups and watches
//	shardops    operations on one shard, merges and orphans
//	jobs        the planner's view, the rules, the shard index, the job runner and the roster of nodes
//	membership  the access document, upgrades and recovery
//	driver      the receiver of reports, the recorder of events and the placement driver
//	the rest    the reporter, keyspaces, AdminService, the account watcher, restores, the bootstrapper and InternalService
//
// A part that has to wake a later loop gets that loop's cluster.Wakeup. In three places the calls themselves form a cycle:
//
//   - The store sends messages and events to the parts that are built on it. All such calls pass storeCalls. The store also calls
//     the liveness monitor, which calls it back (membership.Liveness.Attach).
//   - The router reads the shard index through itself, and routes the parts of a batch over shards (wireRouting).
//   - The job runner tells the driver when a job has ended (control.NewDriver).
//
// The parts that New creates exist before the node is a member. They find the member through Node.member, or are attached to it.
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
