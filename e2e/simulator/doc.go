// Package simulator tests whole clusters in virtual time. It has only tests; docs/design/simulator.md explains them.
//
// A seed chooses a cluster, its settings, a workload and a series of faults. The nodes are real, with gRPC, Pebble and the
// production timeouts, and run on the machines of internal/test/testcluster. The workloads of e2e/workload check safety. After the
// faults have ended, the simulator checks that the cluster makes progress and returns to its baseline.
//
// Under make replay and make simulate, a seed fixes every event (internal/test/replay). Under plain go test, it fixes neither the
// order in which goroutines run nor Raft's election timeouts, so a failure is only likely to happen again.
//
// # Seeds
//
// A usual seed has one to five nodes, and four rounds that each begin with a storm of 24 attempts to inject faults.
// `go test ./...` runs the seeds 1, 1001, 1003, 1005 and 1009, and .ci/run continues from 2. The number also chooses:
//
//	even                                      encrypted backups
//	1, 4, 7 and so on                         keyspaces
//	ending in 0, 1, 3, 5, 6 or 8              reads at followers
//	ending in 0, 1, 4, 5, 6 or 9; keyspaces   watches
//	four in seven                             an archive
//	above 1000, ending in 7                   six or seven nodes with unequal disks
//	above 1000, ending in 1, 3, 5 or 9        clocks, a fleet, copies or skews instead of storms
//	negative                                  a drill, as in SHARDD_SEED=-1000000 make simulate
//
// # Checks
//
// After a storm, every shard must serve within 30 seconds, counted from the repair if a disk was damaged or lost. Within 5 minutes,
// health must pass and every job must end. Health may not pass for 10 seconds while the probes fail, or while a node is down, cut
// off or out of space. A node that is cut off must be the only unready one, and must advise nothing destructive.
//
// Update, View, and Begin with a Commit that succeeds must be strictly serializable. Read, Begin and BeginAt must be serializable
// however they end, and see every write that was acknowledged before they began. Even a discarded run of a function must be
// serializable. A read at a version has exactly the writes up to it. DB.Resolve settles ambiguous outcomes for the checkers.
// The job queue of the manual must run each job as often as it should, and transfers under locks must keep their sum.
// The report ends with how often commits took each path (commits_test.go).
//
// Each seed also draws one lasting fault of a disk, a CPU or links. After 20 seconds, puts must be about as quick as without it.
// With SHARDD_E2E=long, TestLastingFaults runs each such fault alone, flapping and beside a dead node.
//
// At the end, the idle cluster must resend a lost append, keep a batch atomic although one Prepare arrives late, reclaim deleted
// rows, and repair a flipped bit in a value.
//
// # Encrypted stores
//
// In odd seeds with storms, most nodes have a key file. A node may start with a new first key after each outage, and loses its old
// keys after each round (keys_test.go).
//
// # The archive
//
// The simulator applies each published round to a map. Restores of random points must equal the map, and so must a standby that
// goes through a storm of its own. Clocks are wrong on purpose, so a point must have the writes that were acknowledged before the
// previous point was published, whatever its time says. An image of the rows fails the simulation, unless a tiny
// archive-disk-limit, a restore, a bulk import or a disk fault explains it.
//
// In a drill, a source, a standby and a restore target have correct clocks, and meet all mishaps in random order. An offered point
// must restore exactly the rows of its time, or be withdrawn within two minutes. A standby must follow, or report that it does not.
//
// # Keyspaces
//
// Four keyspaces exercise etcd's data API, the quota and history age, locks and elections, and permissions. Further faults aim at
// the main keyspace, such as two sequencers at once (keyspacefaults_test.go), and trials strike it alone (keyspacetrials_test.go).
// The checker needs every revision, and automatic compaction waits for no watcher. Only one keyspace therefore has limits, and its
// single writer waits until all earlier revisions are recorded. Imports from etcd and sorted or filtered ranges are not simulated.
//
// # Skews, clocks, fleets and copies
//
// A storm has few transactions at a time. In a seed of skews, clients keep reading lists in several shards and appending to one.
// Every clock keeps jumping, by up to an hour, and faults strike one at a time. No scan, Read or Begin may have a payment without the
// order that the same client stored before it. Until the first fault that stops a node or cuts it off, no such reader may have a write
// that was sent after its first response, through any interface.
//
// In a seed of clocks, one node at a time has a wrong clock, by up to 400 days either way, and leads the shards while another fault
// strikes. No get and no condition may miss a row before its TTL has passed.
//
// A fleet has six to twelve nodes in three or four zones, with unequal disks and copies that take seconds. It goes through episodes
// in random order: a chore, a fault, or a fault during a chore. A put must succeed within 3 seconds if most voters of its shard run
// and one of those has space. No change may put a shard's voters into fewer zones while a better node is available, and no member
// may be removed unasked. Fleets have three voters per shard, one level of failure domains, and too little load for balancing by load.
//
// In a seed of copies, the operator grows a cluster from one node to as many as five. At each size, it clones machines and restores
// old volumes, also of a majority. Every copy must exit, no other node may, and the latest volumes must work afterwards.
package simulator
