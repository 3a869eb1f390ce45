package client

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"math"
	"sync"
	"time"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// Uncommitted is the Version that a transaction sees when it reads a row that it has written itself.
const Uncommitted uint64 = math.MaxUint64

// Txn is a Transaction, or one run of the function passed to Update, View or Read. Its reads see its own writes, which the client
// buffers until the commit. Any error from a Txn method fails the transaction, regardless of what the function returns. The exceptions
// are ErrNotFound and the conflict of IfValue. Several goroutines may call Get, MultiGet, Scan, Count, Peek and PeekScan at once,
// but not while another method runs. A Txn is valid until its function returns, or until Commit or Rollback.
type Txn struct {
	ctx      context.Context
	scope    *Range
	writable bool
	retried  bool // a failed read may end only this run

	release func()          // ends the renewals of a Begin or Read; idempotent
	tracker *router.Tracker // records the reads; nil if nothing will check them
	state   *state          // nil unless the version is fixed
	locks   *txnLocks
	version uint64 // of the state, or the highest of the rows that were read

	writes     writeSet
	conditions []byte // the encoded conditions of IfValue and Touch
	committed  *versionSink
	changed    []byte // after a conflict: the user key of a read that no longer holds, or the start of such a scan; nil if it is not known

	mu           *sync.Mutex // guards the rest while reads are running
	err          error       // the first one
	ignored      int         // reads since then
	scanned      int         // rows
	contended    bool        // another writer was waiting for a key when it was read
	versionKnown bool        // ReadVersion was called
}

func newTxn(ctx context.Context, r *Range, writable bool) *Txn {
	return &Txn{ctx: ctx, scope: r, writable: writable, locks: &txnLocks{ctx: ctx, db: r.db}, mu: new(sync.Mutex)}
}

var errTxnOver = fmt.Errorf("the transaction has ended: use it only inside its function, or until Commit or Rollback: %w", ErrInvalid)

// run calls the function with a handle of its own, which is useless afterwards.
func (tx *Txn) run(fn func(*Txn) error) error {
	handle := *tx
	result := handle.call(fn)
	_ = handle.checkSize("commit", nil) // noted in err
	*tx = handle
	handle.end()
	return result
}

// call protects a function that does not expect its reads to fail on a healthy cluster. It may go on with the empty result of such a read,
// and panic. Its run is discarded anyway.
func (tx *Txn) call(fn func(*Txn) error) error {
	defer func() {
		if tx.discarded() {
			_ = recover()
		}
	}()
	return fn(tx)
}

func (tx *Txn) discarded() bool { return tx.retried && endsOnlyTheRun(tx.fail(nil)) }

// endsOnlyTheRun reports whether another run may succeed after the error of a read.
func endsOnlyTheRun(err error) bool {
	return errors.Is(err, errOutsideSnapshot) || errors.Is(err, ErrSnapshotLost) || errors.Is(err, errLockedTooLate)
}

// maxIgnored is the number of failed reads after which the function of a discarded run seems to be in an endless loop, such as one that
// waits for ErrNotFound. It is more than a transaction with 4 MiB of conditions can read.
const maxIgnored = 1 << 18

// beginRead ends such a loop.
func (tx *Txn) beginRead() {
	if !tx.discarded() {
		return
	}
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.ignored++
	if tx.ignored > maxIgnored {
		panic(tx.err) // call recovers
	}
}

// end makes all further calls fail. It leaves the other fields alone, because reads may be running.
func (tx *Txn) end() {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.err = errTxnOver
}

// fail notes an error, which may be nil, and returns the first one of the transaction.
func (tx *Txn) fail(err error) error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.err = cmp.Or(tx.err, err)
	return tx.err
}

// errTooLarge marks a transaction that is beyond a limit on its size.
var errTooLarge = errors.New("the transaction is too large")

// checkSize applies the limits of a commit. A transaction that needs none may read any amount.
func (tx *Txn) checkSize(op string, key []byte) error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	size := len(tx.conditions) + tx.writes.bytes
	if tx.tracker != nil {
		size += tx.tracker.Bytes()
	}
	switch {
	case tx.err != nil:
	case !tx.needsCommit(nil):
		if size > base.MaxTxnSize {
			tx.tracker.Forget()
		}
	case size > base.MaxTxnSize:
		tx.err = tooLarge(op, key, size)
	case tx.scanned > wire.MaxCheckedRows:
		tx.err = opError(op, key, fmt.Errorf("%w: it scanned more than %d rows: scan with a Limit, or use View: %w",
			errTooLarge, wire.MaxCheckedRows, ErrInvalid))
	}
	return tx.err
}

func tooLarge(op string, key []byte, size int) error {
	return opError(op, key, fmt.Errorf("%w: its writes and the keys that it read take %d bytes, but the limit is %d: "+
		"split it into smaller transactions: %w", errTooLarge, size, base.MaxTxnSize, ErrInvalid))
}

// ReadVersion returns the version at which the transaction reads. It sees exactly the writes up to that version, unless it uses Peek or
// PeekScan, and its own writes get a higher one. After Begin and in a Read, the version is fixed, and at least that of every write to
// the Range that was acknowledged before. In Update and View it is 0 before the first read, and may rise with each read, as it may
// after a Lock.
//
// A version is Unix time in milliseconds, shifted left by 16 bits, plus a counter. That of Begin follows time even if nobody writes.
// In a run on a Snapshot, it is only the highest version of the rows that were read.
func (tx *Txn) ReadVersion() uint64 {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.versionKnown = true
	if tx.tracker != nil {
		return max(tx.version, tx.tracker.Version())
	}
	return tx.version
}

// noteRows records that stored rows were read.
func (tx *Txn) noteRows(version uint64, scanned int, contended bool) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	tx.version, tx.scanned, tx.contended = max(tx.version, version), tx.scanned+scanned, tx.contended || contended
}

// Get returns the value of a key, or ErrNotFound.
func (tx *Txn) Get(key []byte) (Value, error) {
	values, err := tx.MultiGet([][]byte{key})
	switch {
	case err != nil:
		return Value{}, err
	case !values[0].Exists():
		return Value{}, opError("get", key, ErrNotFound)
	}
	return values[0], nil
}

// MultiGet reads keys concurrently and returns their values in the same order. For an absent key, Value.Exists reports false.
func (tx *Txn) MultiGet(keys [][]byte) ([]Value, error) { return tx.get(keys, tx.getStored) }

// Peek is MultiGet without a dependency: later writes of the keys cause no conflict. In return, the values may be newer than the state
// that the transaction's other reads see. Peek sees the transaction's own writes. After Begin and in a Read, it sees that same state.
func (tx *Txn) Peek(keys ...[]byte) ([]Value, error) {
	return tx.get(keys, func(keys [][]byte) ([]Value, error) {
		if tx.peeksState() {
			return tx.state.get(tx.ctx, keys)
		}
		return valuesOf(tx.scope.db.router.GetTracked(tx.ctx, keys, new(router.ReadSet)))
	})
}

// peeksState is false for a state of Update, which may lack the keys.
func (tx *Txn) peeksState() bool { return tx.state != nil && !(tx.retried && tx.writable) }

// get lays the transaction's writes over the values that stored returns for routing keys.
func (tx *Txn) get(keys [][]byte, stored func([][]byte) ([]Value, error)) ([]Value, error) {
	const op = "get"
	tx.beginRead()
	values := make([]Value, len(keys))
	var asked [][]byte
	var places []int
	for i, k := range keys {
		if err := tx.fail(tx.scope.check(op, k, nil)); err != nil {
			return nil, err
		}
		key := base.UserKey(k)
		if own, ok := tx.writes.find(key); ok && !own.blind() && !own.keepsExpiry() {
			var err error
			if values[i], err = own.result(Value{}); err != nil {
				return nil, tx.fail(opError(op, k, err))
			}
		} else {
			asked, places = append(asked, key), append(places, i)
		}
	}
	if len(asked) == 0 {
		return values, tx.fail(nil)
	}
	found, err := stored(asked)
	if err != nil {
		return nil, tx.fail(tx.readError(op, keys[places[0]], err))
	}
	for i := range found {
		values[places[i]] = found[i]
		if own, ok := tx.writes.point(asked[i]); ok {
			if values[places[i]], err = own.result(values[places[i]]); err != nil {
				return nil, tx.fail(opError(op, keys[places[i]], err))
			}
		}
	}
	return values, tx.checkSize(op, keys[0])
}

// getStored reads routing keys in the transaction's state.
func (tx *Txn) getStored(keys [][]byte) (values []Value, err error) {
	var responses []wire.Response
	if tx.tracker != nil {
		responses, err = tx.tracker.Get(tx.ctx, keys)
		values, _ = valuesOf(responses, nil)
	} else {
		values, err = tx.state.get(tx.ctx, keys)
	}
	for i, v := range values {
		tx.noteRows(v.Version, 0, responses != nil && responses[i].Flags&wire.FlagContended != 0)
	}
	return values, err
}

// IfValue makes the transaction commit only if a key still holds the given value. Unlike Get, it does not make an Update
// conflict with writes that leave the value unchanged, such as Touch, and the Update never claims the key. Use it to fence a
// transaction with a row that is renewed concurrently, such as a lock.
//
// If the key does not hold the value now, IfValue returns a ConflictError, which the function can return. That error alone does
// not fail the transaction. The transaction then depends on the key as it would after Get.
func (tx *Txn) IfValue(key, value []byte) error {
	const op = "if-value"
	if err := tx.fail(tx.scope.check(op, key, value)); err != nil {
		return err
	}
	condition := wire.Sub{Code: wire.OpCheckValue, Key: base.UserKey(key), Value: value}
	if _, own := tx.writes.find(condition.Key); tx.writable && tx.tracker != nil && !own {
		resp, _, err := tx.scope.db.do(tx.ctx, wire.Op{Code: wire.OpGet, Key: condition.Key})
		if err != nil {
			return tx.fail(opError(op, key, err))
		}
		if resp.Code == wire.OK && bytes.Equal(resp.Payload, value) {
			tx.conditions = condition.Append(tx.conditions)
			return tx.checkSize(op, key)
		}
	}
	// No condition can say that a value differs, and a View has no commit. In both cases the key is read as by Get.
	values, err := tx.MultiGet([][]byte{key})
	if err != nil {
		return err
	}
	if v := values[0]; !v.Exists() || !bytes.Equal(v.Bytes, value) {
		return opError(op, key, &ConflictError{Version: v.Version})
	}
	return nil
}

// Scan iterates over the rows of r, which must be within the Range of the transaction. The transaction depends on the keys up to
// the last row that the loop consumed, or on all of r if the loop ran to its end. The transaction commits only if no row was
// added to or removed from those keys. Scan does not see writes made during the loop. It supports the options Limit, Reverse,
// After and KeysOnly.
func (tx *Txn) Scan(r *Range, opts ...ScanOption) iter.Seq2[Row, error] {
	return tx.scan(r, opts, tx.scanStored)
}

// PeekScan is Scan without a dependency; see Peek. Its rows do not count against the limits of the transaction.
func (tx *Txn) PeekScan(r *Range, opts ...ScanOption) iter.Seq2[Row, error] {
	return tx.scan(r, opts, func(span wire.Span, o router.ScanOptions) iter.Seq2[wire.Row, error] {
		if tx.peeksState() {
			return tx.state.scan(tx.ctx, span, o)
		}
		return r.db.router.Scan(tx.ctx, span.Start, span.End, router.ScanOptions{
			Reverse: o.Reverse, KeysOnly: o.KeysOnly, Limit: o.Limit, ReadMode: router.ReadMode{Expiry: true},
		})
	})
}

func (tx *Txn) scan(r *Range, opts []ScanOption, stored func(wire.Span, router.ScanOptions) iter.Seq2[wire.Row, error]) iter.Seq2[Row, error] {
	const op = "scan"
	o := scanOptions(opts)
	return func(yield func(Row, error) bool) {
		tx.beginRead()
		if err := errors.Join(r.checkScan(&o), tx.scope.covers(r)); err != nil || tx.fail(nil) != nil {
			yield(Row{}, tx.fail(opError(op, r.lo, err)))
			return
		}
		rows, span := 0, r.spanAfter(&o)
		if !span.Contains(span.Start) {
			return
		}
		for row, err := range tx.writes.over(span, o, stored) {
			if err != nil {
				err = tx.fail(tx.readError(op, r.lo, r.explainDenial(tx.ctx, err)))
			} else {
				err = tx.checkSize(op, r.lo)
			}
			if err != nil {
				yield(Row{}, err)
				return
			}
			// The page's own keys become the bounds of what the transaction has read.
			own := Row{Key: bytes.Clone(row.Key[1:]), Value: row.Value, Version: row.Version, Expires: expiresAt(row.Expiry)}
			rows++
			if !yield(own, nil) || rows == o.Limit {
				return
			}
		}
	}
}

// scanStored iterates over rows as the cluster has them.
func (tx *Txn) scanStored(span wire.Span, o router.ScanOptions) iter.Seq2[wire.Row, error] {
	return func(yield func(wire.Row, error) bool) {
		if err := tx.fail(nil); err != nil {
			yield(wire.Row{}, err)
			return
		}
		scan := tx.state.scan
		if tx.tracker != nil {
			scan = tx.tracker.Scan
		}
		for row, err := range scan(tx.ctx, span, o) {
			rows := 1
			if o.Count {
				rows = int(wire.TallyOf(&row).Stored)
			}
			tx.noteRows(row.Version, rows, false)
			if !yield(row, err) {
				return
			}
		}
	}
}

// covers returns an error unless all keys of o lie in the Range.
func (r *Range) covers(o *Range) error {
	if bytes.Compare(o.from, r.from) < 0 || bytes.Compare(o.to, r.to) > 0 {
		return r.outside()
	}
	return nil
}

// Put stores a value. Key and value are copied.
func (tx *Txn) Put(key, value []byte) error { return tx.write("put", wire.OpPut, key, value) }

// PutWith is Put with TTL, KeepTTL or ExpireAt. A TTL starts at the commit, not at this call.
func (tx *Txn) PutWith(key, value []byte, opts ...WriteOption) error {
	return tx.write("put", wire.OpPut, key, value, opts...)
}

// Delete removes a key. Removing an absent key succeeds.
func (tx *Txn) Delete(key []byte) error { return tx.write("delete", wire.OpDelete, key, nil) }

// Add adds n to the number under a key when the transaction commits; see Range.Add. It does not read the key, so transactions
// that only add to a key do not conflict with each other. To learn the sum, call Get afterwards. The transaction then depends on
// the key, as after any read. If the value is not a number or the sum overflows, the transaction fails with ErrInvalid.
// Concurrent transactions that add to one key may commit together, and then have the same version.
func (tx *Txn) Add(key []byte, n int64, opts ...WriteOption) error {
	return tx.write("add", wire.OpAdd, key, wire.Number(n), opts...)
}

// AddBinary is Add for a counter that is stored as eight bytes in little-endian order, as FoundationDB does. The sum wraps around. If
// the value has another length, the transaction fails with ErrInvalid.
func (tx *Txn) AddBinary(key []byte, n int64, opts ...WriteOption) error {
	return tx.write("add-binary", wire.OpAddBinary, key, binary.LittleEndian.AppendUint64(nil, uint64(n)), opts...)
}

// Max stores the higher of n and the number under a key. Like Add, it does not read the key.
func (tx *Txn) Max(key []byte, n int64, opts ...WriteOption) error {
	return tx.write("max", wire.OpMax, key, wire.Number(n), opts...)
}

// Min stores the lower of n and the number under a key. Like Add, it does not read the key.
func (tx *Txn) Min(key []byte, n int64, opts ...WriteOption) error {
	return tx.write("min", wire.OpMin, key, wire.Number(n), opts...)
}

// Append adds bytes to the end of a value, and creates the row if it is absent. Like Add, it does not read the key.
func (tx *Txn) Append(key, suffix []byte, opts ...WriteOption) error {
	return tx.write("append", wire.OpAppend, key, suffix, opts...)
}

// Touch makes a row expire ttl after the commit. It returns ErrNotFound if the row is absent. The transaction depends only on
// whether the row exists, so it does not conflict with other writes to the row.
func (tx *Txn) Touch(key []byte, ttl time.Duration) error {
	const op = "touch"
	s, o := stepOf(wire.OpTouch, key, nil, []WriteOption{TTL(ttl)})
	if o.err != nil {
		return tx.fail(opError(op, key, o.err))
	}
	if tx.fail(tx.scope.check(op, key, nil)) != nil || tx.checkWritable(op, key) != nil {
		return tx.err
	}
	own, written := tx.writes.find(s.Key)
	exists := written && own.Code != wire.OpDelete
	if !written && tx.tracker != nil {
		resp, _, err := tx.scope.db.do(tx.ctx, wire.Op{Code: wire.OpGet, Key: s.Key})
		if err != nil {
			return tx.fail(opError(op, key, err))
		}
		// The step checks that too, but a later write of the key may replace it, and a function that fails has no steps.
		present := wire.Sub{Code: wire.OpCheckPresent, Key: s.Key}
		if exists = resp.Code == wire.OK; exists {
			tx.conditions = present.Append(tx.conditions)
		}
	}
	if !exists { // the transaction depends on the absence, as after Get
		values, err := tx.MultiGet([][]byte{key})
		if err != nil {
			return err
		}
		if !values[0].Exists() {
			return opError(op, key, ErrNotFound)
		}
	}
	return tx.write(op, wire.OpTouch, key, nil, TTL(ttl))
}

// ReturnVersion makes Update store the version of the transaction's writes in *v when it commits, for example to pass it to
// Mirror.Wait. All writes of a transaction have the same version. It is 0 if the transaction wrote nothing.
func (tx *Txn) ReturnVersion(v *uint64) { tx.committed = tx.committed.add(v) }

func (tx *Txn) write(op string, code wire.OpCode, key, value []byte, opts ...WriteOption) error {
	s, o := stepOf(code, key, bytes.Clone(value), opts)
	if o.err != nil {
		return tx.fail(opError(op, key, o.err))
	}
	if tx.fail(tx.scope.check(op, key, value)) == nil && tx.checkWritable(op, key) == nil {
		if err := tx.writes.set(s); err != nil {
			return tx.fail(opError(op, key, err))
		}
		tx.committed = tx.committed.join(o.versions)
	}
	return tx.checkSize(op, key)
}

// DeleteAll removes every key of r, which must be within the Range of the transaction. Like Range.DeleteAll, it refuses an empty prefix.
func (tx *Txn) DeleteAll(r *Range) error {
	const op = "delete-all"
	if err := cmp.Or(tx.scope.covers(r), r.checkBounded()); err != nil {
		return tx.fail(opError(op, r.lo, err))
	}
	if span, ok := r.span().Shortened(); tx.checkWritable(op, r.lo) == nil && ok {
		tx.writes.clear(span)
	}
	return tx.checkSize(op, r.lo)
}

func (tx *Txn) checkWritable(op string, key []byte) error {
	if !tx.writable {
		return tx.fail(opError(op, key, fmt.Errorf("a View cannot write, and neither can a Read: use Update: %w", ErrInvalid)))
	}
	return tx.err
}
