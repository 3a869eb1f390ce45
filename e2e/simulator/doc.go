// Package simulator tests whole clusters in virtual time. It has only tests; docs/design/simulator.md explains them.
//
// A seed chooses a cluster, its settings, a workload and a series of faults. The nodes are real, with gRPC, Pebble and the
// production timeouts, and run on the machines of internal/testcluster. The workloads of e2e/workload check safety. After the
// faults have ended, the simulator checks that the cluster makes progress and returns to its baseline.
//
// A seed does not fix the order in which goroutines run, nor Raft's election timeouts. It makes a failure likely to happen
// again, not certain.
package simulator
