// Package engine stores everything that one store has on disk: its identity, the Raft logs and states of its replicas, and the rows
// of its shards. It uses one Pebble database and one write-ahead log, and it hides Pebble from the rest of Shardd.
//
// Only Shardd uses this package. Its API can change in any release.
//
// A read returns the bytes that were written, or an error. A write is reported as durable only after the write-ahead log is synced.
// The first failed sync stops the store: Options.Fatal is called once, the directory is frozen as after a power loss, and later
// writes fail with ErrStopped, while reads and Close still work. A corrupt table fails only the reads that hit it.
//
// The engine makes no decisions about Raft, ranges or routing, and never retries a sync. It never uses a plain Pebble snapshot,
// from which an excise would silently remove keys, and never writes a SingleDelete, because Raft may overwrite an index.
//
// # Parts
//
// This package has the options, Open and Close, the commit path, the sizes that grow with the store, the metrics and the public
// API. The parts are packages below engine/internal. Each receives what it uses, and none refers to the Engine.
//
//	Basics        layout        the key map, record encodings, file names and format versions
//	              storeerr      errors and exit codes
//	              lifecycle     opening, closing and the first failure
//	              eventlog      a queue to the process log that never blocks
//	              storefs       the file system: the guard against failed syncs, retries, encryption, injected faults
//	              lsm, sst      the tables of a database; building and verifying single tables
//	              pebbleinternals
//	                            what the engine takes from Pebble without a public interface
//	Writing       batch         Batch, and the steps that create, split, merge and remove replicas
//	              late          applied states and session records that have not entered the memtable yet
//	              wal           the write-ahead log: syncs, checkpoints and replay
//	              raftlog       raft.Storage for each replica, and the entry cache
//	Reading       read          gets, iterators, pages, views and pins
//	              rowcache      frequently read rows
//	              scanskip      runs of deleted keys that scans skip
//	              splitkeys     where to split a range, and the estimated size of its rows
//	Records       identity      the store's ids, peers, fences and write counters
//	              replicas      the stored state of replicas
//	              expiry        the index of rows that expire
//	Bulk data     chunk         sending a Raft snapshot
//	              snapshot      receiving and installing a Raft snapshot
//	              tableset      the staged rows of a restore
//	              ingest        replacing a range of keys by tables
//	              scratch       temporary files
//	              tracker       the keys written since a backup
//	Resources     space         free disk space, what Pebble's jobs may take of it, and the reserve for a start on a full disk
//	              reclaim       freeing the space of deleted, overwritten and expired rows
//	              compactsched  when compactions run, how far they are behind, and how the memtable grows
//	              convert       bringing all files under the current encryption key
//	Corruption    precheck      checks before Pebble opens
//	              damage        tracking damaged files, the scrub, and the repair of blob files
//	              salvage       rewriting damaged tables at a start
//	              inspect       checking a stopped store
//	              rowsalvage    reading the rows of a store that does not start
//
// # Goroutines
//
// A commit runs on the caller's goroutine until the batch is visible. One goroutine then syncs the write-ahead log and runs the
// callbacks. Others probe an idle disk and poll its free space, take checkpoints, write to the process log, call OnCorrupt, and
// reclaim, repair, convert and scrub. Open starts them and Close joins them.
//
// # Data directory
//
// Besides Pebble's files, the directory holds:
//
//	STORE              marks the directory as a store, and has its format (precheck)
//	*.wal, CHECKPOINT  the write-ahead log (wal); the first start on a store below clusterversion.V3 replays Pebble's *.log
//	WITNESS            how far the other files have been synced (wal)
//	RESERVE            space that a start on a full disk frees (space)
//	STRIPES            the keys at which blob files are cut (reclaim)
//	DAMAGED            the files that the next start salvages (damage)
//	staging/           Raft snapshots that are being received; Open empties it (snapshot)
//	ingest/            the staged rows of restores (tableset)
package engine
