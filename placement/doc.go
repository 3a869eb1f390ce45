// Package placement stores the metadata of a cluster in the meta shard: the node records, the id counters, the job records
// and the shard index, which maps keys to shards. It also has the pure functions that decide the next step of a job.
//
// Only Shardd uses this package and those below it. Their API can change in any release.
//
// Directory reaches the meta shard only through the interface KV, so it works on any node, and on a fake store in tests.
// Every write is conditional on the versions that were read. After a conflict, or a write with an unknown outcome,
// Directory retries or returns an error. It never hands out an id twice. The shard index is a copy of the descriptors that
// the shards hold. If the two differ, the descriptor with the higher epoch is correct.
//
// The package does not import engine or shard, does no I/O of its own, and bases no decision on the wall clock.
//
// Keys, all in the system space (0x03):
//
//	'B'             backup jobs and schedules (backup/backups)
//	'E'             event log of the cluster (node/internal/call/eventlog)
//	'G'             present if the built-in rule spreads by region, which is decided when the cluster is created
//	'H' slot        a column of the heat map (placement/plan)
//	'a'             access document
//	'b'             settings of the placement driver
//	'c'             cluster record
//	'd' end key     shard index: the shard that holds k is the first record whose end is above k
//	'e' shard       event history of the shard: splits, merges, replicas, leaders
//	'f'             bootstrap record, present until every first node and shard exists
//	'g'             term of the meta leader that runs the placement driver
//	'h' node        when the certificates of the node's pod were issued
//	'i' kind        next free id
//	'j' nonce       node id given to a join, so that a repeated join gets the same id
//	'k' name        highest known revision of the keyspaces of that name (keyspace/manage)
//	'l' 's' shard   id of the running job that may change the shard's replicas
//	'l' 'n' node    id of the running drain of the node
//	'm' node        name of the node
//	'n' node        node record
//	'o' node        membership state of the node: decommissioning, decommissioned or removed
//	'p' node        the incarnation of the node that is retired
//	'q'             id of the last recovery of lost quorums (node/internal/cluster/recovery)
//	'r'             placement rules
//	't' restore     the ingestions and the replay of an unfinished restore (backup/restore)
//	'T' restore     the closed target of an unfinished restore (backup/restore)
//	's'             whether the standby is between two restore points (wire.StepKey)
//	'S' standby     how far the cluster has followed an archive (backup/restore)
//	'R' epoch       the highest epoch of a replay (backup/restore)
//	'v'             the cluster's version
//	'w' job         record of a job that has not ended
//	'x' node        drain mode of the node: no leaders, or no leaders and no replicas
//	'z' job         record of a job that has ended
package placement
