package apply

// ChangeKind says what has happened to a row.
type ChangeKind uint8

// Kinds of changes.
const (
	ChangePut ChangeKind = iota + 1
	ChangeDelete
	ChangeDeleteRange
	ChangeExpire
)

// Change is one effect of a Raft log entry. Its bytes are immutable, but may point into the entry and keep the whole entry in
// memory. The changes of one batch have the same version, even if they have the same key. A deletion is reported even if no row
// existed.
type Change struct {
	Kind      ChangeKind
	Key       []byte
	End       []byte // of a range, exclusive
	Value     []byte // of a put
	Version   uint64
	Timestamp uint64 // of the shard then: it follows the log, which the Version of a batch over shards does not
	Expiry    uint64 // of the row that was put or has expired; 0: none
}

func (w *write) change() Change {
	c := Change{Kind: ChangeDelete, Key: w.key, Version: w.timestamp, Timestamp: w.applied, Expiry: w.expiry}
	switch {
	case w.kind == writePut:
		c.Kind, c.Value = ChangePut, w.value
	case w.kind == writeRange:
		c.Kind, c.End = ChangeDeleteRange, w.value
	case w.expiry != 0:
		c.Kind = ChangeExpire
	}
	return c
}
