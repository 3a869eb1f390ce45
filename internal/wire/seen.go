package wire

// Seen is the highest version that the writes of a sender have got. The node that receives it gives higher versions to all later writes.
//
// In a frame it is a record with the code OpSeen, which counts for all writes of that frame and of later ones. The record has the header
// of an operation, with the version as Arg and the issuer as Req. It gets no response. It is a separate record because the bytes of an
// operation enter the Raft log; Validate rejects it. It is sent only to nodes that have announced support for it.
type Seen struct {
	Version uint64
	// Issuer is a node that can confirm the version.
	Issuer uint32
}

// SeenHeader is the header of a stream by which a node announces that support.
const SeenHeader = "shardd-seen"

// Append encodes the record, which has HeaderSize bytes, at the end of buf.
func (s Seen) Append(buf []byte) []byte {
	record := Op{Code: OpSeen, Req: uint64(s.Issuer), Arg: s.Version}
	return record.Append(buf)
}

// SeenOf returns the content of a decoded record with the code OpSeen.
func SeenOf(record *Op) Seen { return Seen{Version: record.Arg, Issuer: uint32(record.Req)} }
