// Package control is the control plane that runs on the meta leader, the node that leads the meta shard. It collects the
// reports of all nodes, keeps the shard index up to date, and runs the placement driver.
//
//	reports --> Receiver --> IndexWriter --> shard index in the meta shard
//	               |
//	               v
//	       DriverView --> Driver --> jobs.Runner --> JobCluster --> package shardops
//	                        ^
//	                   PolicyCache <-- balance settings and placement rules in the meta shard
//
// Roster lists and removes nodes, and DryRun finds the obstacles of a job, both on behalf of an operator.
//
// Every node creates these parts, but they are idle unless the node is the meta leader. Their state in memory belongs to one
// Raft term of the meta shard and is discarded when a later term begins. Anything that must survive is in the meta shard.
//
// The package makes no placement decision itself: package placement/plan does. Reads and writes never wait for the driver.
package control
