// Package plan decides on which stores the shards of a cluster belong, and proposes the operators that get them there. An
// operator is one change, such as a replica move, a leader transfer, a split or a merge. The input is the cluster as the
// stores report it (ClusterView), the settings (Config) and the operators in flight. The package does no I/O, starts no goroutine,
// reads no clock and uses no random numbers. The same input always gives the same output, so the planner can repeat a
// decision with tracing on in order to explain it.
//
// The package never executes an operator. It learns only from the reports whether an operator has taken effect.
//
//	reports -> Report -> ClusterView: stores, shards, indexes, shards whose checks must run again
//	                            |
//	Config, running ops ->  Planner.Round: checkers (shard by shard), then schedulers (store by store)
//	                            |
//	                        []Operator, journal
//
// A ClusterView and its Planner are not safe for concurrent use. Their owner guards both with one lock. Only Report and Forget
// change which shards exist, and their descriptors, replicas and leaders. All times are durations on the boot clock of the owner.
package plan
