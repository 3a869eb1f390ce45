package client

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"

	"github.com/shardd/shardd/internal/wire"
)

// StampSize is the length of the stamp that PutStamped appends to a prefix. A stamp is ASCII text: the version of the commit in 20
// decimal digits, and 16 hex digits that make it unique.
const StampSize = wire.StampSize

// PutStamped stores a value under a new key, which is the prefix and a stamp, and returns that key. Use it for logs, queues and outboxes.
//
// Stamps are unique, and grow with the order of commits. A reader that scans the prefix after its last key therefore misses no row.
//
// Writers of one prefix neither conflict nor wait for each other. Keep other keys out of the prefix. The options may be TTL, ExpireAt and
// ReturnVersion.
func (r *Range) PutStamped(ctx context.Context, prefix, value []byte, opts ...WriteOption) (key []byte, err error) {
	_, err = r.run(ctx, "put-stamped", prefix, NewBatch().PutStamped(prefix, value, append(opts[:len(opts):len(opts)], ReturnKey(&key))...))
	return key, err
}

// PutStamped is Range.PutStamped as a step. The stamps of a batch grow with its steps, and each run of the batch gets new ones.
// ReturnKey gives the key.
func (b *Batch) PutStamped(prefix, value []byte, opts ...WriteOption) *Batch {
	s, o := b.stamped.step(prefix, value, opts)
	b.versions = b.versions.join(o.versions)
	if o.err != nil && b.err == nil {
		b.err = fmt.Errorf("step %d: %w", b.count, o.err)
	}
	return b.append(&s)
}

// PutStamped is Range.PutStamped when the transaction commits. Its stamps grow with the order of the calls. The key does not exist
// before the commit, so the transaction's reads do not see the row. ReturnKey gives the key after the commit.
func (tx *Txn) PutStamped(prefix, value []byte, opts ...WriteOption) error {
	const op = "put-stamped"
	s, o := tx.writes.stamped.step(prefix, bytes.Clone(value), opts)
	if o.err == nil {
		o.err = tx.scope.checkStamped(&s)
	}
	if o.err != nil {
		return tx.fail(opError(op, prefix, o.err))
	}
	if tx.checkWritable(op, prefix) == nil {
		tx.writes.addOrdered(s)
		tx.committed = tx.committed.join(o.versions)
	}
	return tx.checkSize(op, prefix)
}

// IndexStamped stores under a key the key that the latest PutStamped of the batch gets, so that its row can be found by another name,
// such as the id of a job. Later steps cannot read or modify that value. The options are as for PutStamped, but for ReturnKey.
func (b *Batch) IndexStamped(key []byte, opts ...WriteOption) *Batch {
	s, o := b.stamped.index(key, opts)
	b.versions = b.versions.join(o.versions)
	if o.err != nil && b.err == nil {
		b.err = fmt.Errorf("step %d: %w", b.count, o.err)
	}
	return b.add(s.Code, key, s.Value, s.Arg)
}

// IndexStamped is Batch.IndexStamped for the transaction's latest PutStamped. A later read of the value fails with ErrInvalid.
func (tx *Txn) IndexStamped(key []byte, opts ...WriteOption) error {
	const op = "index-stamped"
	s, o := tx.writes.stamped.index(key, opts)
	if o.err != nil {
		return tx.fail(opError(op, key, o.err))
	}
	if tx.fail(tx.scope.check(op, key, nil)) == nil && tx.checkWritable(op, key) == nil {
		tx.writes.replace(keyWrite{Sub: s})
		tx.committed = tx.committed.join(o.versions)
	}
	return tx.checkSize(op, key)
}

// ReturnKey makes PutStamped store its key in *key when the write commits. After ErrAmbiguous, Outcome.StampedKeys has it.
func ReturnKey(key *[]byte) WriteOption { return func(o *writeOptions) { o.key = key } }

// stampedPuts numbers the stamped puts of a batch or transaction. The zero value has none.
type stampedPuts struct {
	suffixes wire.Suffixes
	sinks    []*[]byte // for each put, the variable of its ReturnKey, or nil
	last     []byte    // the placeholder of the latest put
}

// step returns the next put. A mistake is in the err of the options.
func (p *stampedPuts) step(prefix, value []byte, opts []WriteOption) (wire.Sub, writeOptions) {
	o := optionsOf(opts)
	s := wire.Sub{Code: wire.OpStampUntil, Value: value, Arg: o.arg}
	if o.put == wire.OpPutFor && o.arg != 0 {
		s.Code = wire.OpStampFor
	}
	if p.sinks == nil {
		p.suffixes = wire.NewSuffixes(rand.Uint64())
	}
	p.sinks = append(p.sinks, o.key)
	if o.err == nil {
		s.Key, o.err = p.suffixes.Placeholder(prefix)
	}
	p.last = s.Key
	return s, o
}

// index returns a step that stores the key of the latest put. A mistake is in the err of the options.
func (p *stampedPuts) index(key []byte, opts []WriteOption) (wire.Sub, writeOptions) {
	s, o := stepOf(wire.OpPut, key, p.last, opts)
	if s.Code = wire.OpIndexUntil; o.put == wire.OpPutFor && o.arg != 0 {
		s.Code = wire.OpIndexFor
	}
	if o.err == nil {
		o.err = s.Validate()
	}
	return s, o
}

// deliver stores the keys that the puts among some steps have got.
func (p *stampedPuts) deliver(steps []byte, version uint64) {
	if p.sinks == nil {
		return
	}
	for i, key := range wire.StampedKeys(steps, version) {
		if to := p.sinks[i]; to != nil {
			*to = key
		}
	}
}

// withNewSuffixes returns a copy of valid steps for another run. Two runs of a Batch may commit with the same version.
func withNewSuffixes(steps []byte) []byte {
	out, suffixes := make([]byte, 0, len(steps)), wire.NewSuffixes(rand.Uint64())
	var last []byte
	for _, s := range wire.Steps(steps) {
		if s.IsStamped() {
			s.Key, _ = suffixes.Placeholder(wire.WithoutPlaceholder(s.Key)[1:]) // the prefix is valid
			last = s.Key
		} else if s.IsIndex() {
			s.Value = last
		}
		out = s.Append(out)
	}
	return out
}

// awaitStamped waits until the shards of some stamped puts know the version of their commit, so that the caller's next put gets a later
// key (T22). A claim for no time waits for their locks, and needs no right to read.
func (db *DB) awaitStamped(ctx context.Context, steps []byte, version uint64) error {
	var last []byte
	for _, s := range wire.Steps(steps) {
		if prefix := wire.WithoutPlaceholder(s.Key); !bytes.Equal(prefix, last) {
			last, s = prefix, s.Committed(version)
			claim := wire.Op{Code: wire.OpClaim, Key: s.Key, Arg: rand.Uint64() | 1, Value: wire.ClaimValue(0, s.Append(nil))}
			if _, _, err := db.do(ctx, claim); err != nil {
				return opError("wait for", s.Key[1:], err)
			}
		}
	}
	return nil
}

// checkStamped returns an error unless a stamped put is valid, and all keys that it can get lie in the Range.
func (r *Range) checkStamped(s *wire.Sub) error {
	if err := s.Validate(); err != nil {
		return err
	}
	if bytes.Compare(wire.StampsFrom(s.Key, 0).Start, r.from) < 0 || bytes.Compare(s.Key, r.to) >= 0 {
		return r.outside()
	}
	return nil
}

// keyOfStep returns the user key that an error names for a routing key of a step.
func keyOfStep(key []byte) []byte { return wire.WithoutPlaceholder(key)[1:] }
