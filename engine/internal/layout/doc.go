// Package layout defines what a store keeps on disk: the key map, the encoding of every record, checksums, file names and format
// versions. Decoders return an error for any input that an encoder did not write. The package never writes to disk.
//
// # Key map
//
// Ids and indexes are 8 bytes, big-endian, so that keys sort by number. Keys that start with 0x01 form the local key space.
//
//	0x01 's' 'i'                 identity: cluster, store, incarnation, formats, longest lease promise
//	0x01 's' 'm'                 latest descriptor of the meta shard
//	0x01 's' 'p' store           last known address and highest incarnation of a store
//	0x01 's' 'f' store           fence: the store is permanently gone
//	0x01 's' 'q'                 progress of a recovery from lost quorums
//	0x01 's' 't' store           write counter of a store
//	0x01 's' 'a'                 latest access document
//	0x01 's' 'v'                 ceiling of versions
//	0x01 'm' shard               IDRecord     \
//	0x01 'd' shard               Descriptor       } small spans, which a start reads in full
//	0x01 'a' shard               AppliedState    /
//	0x01 'c' shard session       client session
//	0x01 'c' shard 0 name        participant record of a cross-shard batch
//	0x01 'e' expiry key          expiry index
//	0x01 'i' generation key id   result of a write with a request id; a shard owns those of its range
//	0x01 'r' shard 'h'           HardState
//	0x01 'r' shard 'l' index     Raft log entry, unless it is recent and only in the write-ahead log
//	0x01 'r' shard 't'           TruncatedState
//	0x02 key                     user data                   \  the data families: a value is a header and the user's
//	0x03 key                     system data (meta shard)    /  bytes; a shard owns a range, and keys carry no shard id
//
// Every value starts with a layout version byte, and testdata has a golden file for each layout. To change a layout, add a new
// version and keep the old decoder. Never reinterpret stored bytes.
package layout
