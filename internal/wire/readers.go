package wire

import (
	"encoding/binary"
	"fmt"
	"time"
)

// How long a node keeps the rows of a version after a request, if it has the room (docs/design/reads.md).
const (
	// ProbeKeeps is for the request that gives a reader its version. Most readers end in that time, and send nothing else.
	ProbeKeeps = 3 * time.Second
	// ReaderKeeps is for a Renewal.
	ReaderKeeps = time.Minute
)

// The pauses between the renewals of a reader double from FirstRenewal to RenewalPause. The first renewal comes early, because a
// busy node may lack the memory for all of ProbeKeeps. The later ones also reach a node that has just started or joined, before it
// drops its recent changes.
const (
	FirstRenewal = ProbeKeeps / 12
	RenewalPause = 2 * time.Second
)

// maxOwnerBytes bounds Renewal.Owner.
const maxOwnerBytes = 128

// Renewal asks a node to keep the rows of a version for a reader, or to stop doing so.
//
// It is a request of the mode Timestamp with the version as At. After that of a TimestampOp, its key has u64 Reader | u8 flags | Owner.
type Renewal struct {
	// Reader is a random number that is the same in all renewals of one reader.
	Reader  uint64
	Version uint64
	// Owner is who reads. Only a node can name one; for a client's request, the node fills it in.
	Owner string
	// Borrowed says that the version is that of an earlier reader.
	Borrowed bool
	End      bool
	// BestEffort says that the reader will probably not go on. The node keeps its rows, but no record of it.
	BestEffort bool
	// Paged says that the reader is a scan that has come back for a further page.
	Paged bool
	// Durable delays the response until the node has synced a ceiling of at least Version.
	Durable bool
	// ListsLeaders asks for the Leaders.
	ListsLeaders bool
}

// flags returns the fields in the order of their bits.
func (r *Renewal) flags() [6]*bool {
	return [...]*bool{&r.End, &r.Borrowed, &r.BestEffort, &r.Paged, &r.Durable, &r.ListsLeaders}
}

// Op returns the request.
func (r Renewal) Op() Op {
	op, flags := TimestampOp(), byte(0)
	for bit, set := range r.flags() {
		if *set {
			flags |= 1 << bit
		}
	}
	op.Key = append(binary.BigEndian.AppendUint64(op.Key, r.Reader), flags)
	op.Key, op.At = append(op.Key, r.Owner[:min(len(r.Owner), maxOwnerBytes)]...), r.Version
	return op
}

// RenewalOf decodes a valid request. ok is false if it is no renewal.
func RenewalOf(op *Op) (r Renewal, ok bool) {
	const readerAt, flagsAt, ownerAt = 2, 10, 11
	if ok = op.Past == Timestamp && op.At != 0 && len(op.Key) >= ownerAt; ok {
		r.Version = op.At
		r.Reader, r.Owner = binary.BigEndian.Uint64(op.Key[readerAt:]), string(op.Key[ownerAt:])
		for bit, set := range r.flags() {
			*set = op.Key[flagsAt]>>bit&1 != 0
		}
	}
	return r, ok
}

// Loss says why a node no longer has the rows of a version. If nodes give different causes, the highest is the one to report: the
// lower ones are what a node says that never had the rows, or that cannot tell.
type Loss uint8

// The causes.
const (
	LossUnknown Loss = iota
	LossMoved
	LossRestart
	LossSilence
	LossRestore
	LossMemory
	LossDiskLimit
	LossDiskLow
	LossClosed
	// Losses is the number of causes.
	Losses
)

var losses = [Losses]struct{ name, text string }{
	LossUnknown: {"unknown", "the nodes name no cause"},
	LossMoved:   {"moved", "every replica has received its rows in a Raft snapshot since, and the nodes that had the shard before do not have them either"},
	LossRestart: {"restart", "the nodes that had them have restarted"},
	LossSilence: {"silence", fmt.Sprintf("the version was not renewed in time: its reader had ended or paused, or the nodes were "+
		"unreachable or overloaded; they wait for at most %.0f s", ReaderKeeps.Seconds())},
	LossRestore:   {"restore", "a restore has replaced them"},
	LossMemory:    {"memory", "the nodes had no memory left for them, and readers like this one used the most; end old readers (`shardctl views list`), or raise the setting watch-history"},
	LossDiskLimit: {"disk-limit", "open readers kept more disk space than the setting view-disk-limit allows; see `shardctl views list`"},
	LossDiskLow:   {"disk-low", "the nodes needed the disk space to stay above the setting disk-low"},
	LossClosed:    {"closed", "an operator has ended the reader with `shardctl views close`"},
}

// LossOf returns the cause in the response to a read whose rows are lost.
func LossOf(resp *Response) Loss {
	if resp.Arg >= uint64(Losses) {
		return LossUnknown
	}
	return Loss(resp.Arg)
}

// String returns the cause as the label of a metric.
func (l Loss) String() string { return losses[l].name }

// Text returns the cause for an error message about lost rows.
func (l Loss) Text() string { return losses[l].text }
