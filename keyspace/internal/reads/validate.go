package reads

import (
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	etcdpb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/keyspace/rows"
)

// ValidateRange checks a range request.
func ValidateRange(r *etcdpb.RangeRequest) error {
	switch {
	case len(r.GetKey()) == 0:
		return etcdpb.ErrEmptyKey
	case etcdpb.RangeRequest_SortOrder_name[int32(r.SortOrder)] == "", etcdpb.RangeRequest_SortTarget_name[int32(r.SortTarget)] == "":
		return etcdpb.ErrInvalidSortOption
	}
	return nil
}

// ValidatePut checks a put.
func ValidatePut(p *etcdpb.PutRequest) error {
	switch {
	case len(p.GetKey()) == 0:
		return etcdpb.ErrEmptyKey
	case p.IgnoreValue && len(p.Value) > 0:
		return etcdpb.ErrValueProvided
	case p.IgnoreLease && p.Lease != 0:
		return etcdpb.ErrLeaseProvided
	case !rows.KeyFits(p.Key):
		return rows.ErrKeyTooLong
	}
	return nil
}

// ValidateTxn checks a transaction and all its operations.
func ValidateTxn(t *etcdpb.TxnRequest, limits rows.RequestLimits) error {
	if err := validateOps(t, int(limits.TxnOps())); err != nil {
		return err
	}
	for _, ops := range [][]*etcdpb.RequestOp{t.Success, t.Failure} {
		if len(ops) == 1 && ops[0].GetRequestTxn() == nil {
			continue
		}
		if _, overlap := writesOf(ops); overlap {
			return etcdpb.ErrDuplicateKey
		}
	}
	return nil
}

func validateOps(t *etcdpb.TxnRequest, limit int) error {
	if limit -= max(len(t.GetCompare()), len(t.GetSuccess()), len(t.GetFailure())); limit < 0 {
		return etcdpb.ErrTooManyOps
	}
	if slices.ContainsFunc(t.GetCompare(), func(c *etcdpb.Compare) bool { return len(c.GetKey()) == 0 }) {
		return etcdpb.ErrEmptyKey
	}
	for op := range Branches(t) {
		var err error
		switch op := op.GetRequest().(type) {
		case *etcdpb.RequestOp_RequestRange:
			err = ValidateRange(op.RequestRange)
		case *etcdpb.RequestOp_RequestPut:
			err = ValidatePut(op.RequestPut)
		case *etcdpb.RequestOp_RequestDeleteRange:
			if len(op.RequestDeleteRange.GetKey()) == 0 {
				err = etcdpb.ErrEmptyKey
			}
		case *etcdpb.RequestOp_RequestTxn:
			err = validateOps(op.RequestTxn, limit)
		default:
			err = etcdpb.ErrKeyNotFound // as in etcd
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// Branches iterates over the operations of both branches of a transaction.
func Branches(t *etcdpb.TxnRequest) func(yield func(*etcdpb.RequestOp) bool) {
	return func(yield func(*etcdpb.RequestOp) bool) {
		for _, ops := range [][]*etcdpb.RequestOp{t.GetSuccess(), t.GetFailure()} {
			for _, op := range ops {
				if !yield(op) {
					return
				}
			}
		}
	}
}

// writeSet is what the operations of one branch may write.
type writeSet struct {
	puts    map[string]bool
	deletes []rows.KeyRange
}

// addPut adds a key, and reports whether it is put or deleted already. Like etcd, it overlooks a deletion that reaches
// to the last key. One revision may therefore change a key more than once.
func (w *writeSet) addPut(key []byte) (overlap bool) {
	before := len(w.puts)
	w.puts[string(key)] = true
	return len(w.puts) == before || slices.ContainsFunc(w.deletes, func(r rows.KeyRange) bool { return !r.ToEnd() && r.Contains(key) })
}

// writesOf returns the writes of a branch, or reports that the branch puts a key that it also puts or deletes elsewhere. It takes
// the operations in the order in which etcd checks them, so that the same transactions pass.
func writesOf(ops []*etcdpb.RequestOp) (w writeSet, overlap bool) {
	w.puts = make(map[string]bool, len(ops))
	for _, op := range ops {
		if d := op.GetRequestDeleteRange(); d != nil {
			w.deletes = append(w.deletes, rows.KeyRange{Key: d.Key, End: d.RangeEnd})
		}
	}
	for _, op := range ops {
		if t := op.GetRequestTxn(); t != nil {
			success, badSuccess := writesOf(t.Success)
			failure, badFailure := writesOf(t.Failure)
			for key := range failure.puts { // only one branch runs, so both may put a key
				success.puts[key] = true
			}
			if badSuccess || badFailure {
				return w, true
			}
			for key := range success.puts {
				if w.addPut([]byte(key)) {
					return w, true
				}
			}
			w.deletes = append(append(w.deletes, success.deletes...), failure.deletes...)
		}
	}
	for _, op := range ops {
		if p := op.GetRequestPut(); p != nil && w.addPut(p.Key) {
			return w, true
		}
	}
	return w, false
}

// Writes reports whether any branch of a transaction has a put or a deletion.
func Writes(t *etcdpb.TxnRequest) bool {
	for op := range Branches(t) {
		if op.GetRequestPut() != nil || op.GetRequestDeleteRange() != nil || op.GetRequestTxn() != nil && Writes(op.GetRequestTxn()) {
			return true
		}
	}
	return false
}

// ValidateStream checks the request of a RangeStream.
func ValidateStream(r *etcdpb.RangeRequest) error {
	switch err := ValidateRange(r); {
	case err != nil:
		return err
	case !inKeyOrder(r) || r.SortTarget != etcdpb.RangeRequest_KEY: // without an order, etcd sorts each part and loses its place
		return status.Error(codes.Unimplemented, "RangeStream does not support custom sort orders")
	case hasFilters(r):
		return status.Error(codes.Unimplemented, "RangeStream does not support revision filters")
	}
	return nil
}

// CheckRequestSize checks the size of a request that writes.
func CheckRequestSize(size int, limits rows.RequestLimits) error {
	if int64(size) > limits.RequestBytes() {
		return etcdpb.ErrRequestTooLarge
	}
	return nil
}

// RecheckTxn checks an admitted transaction against the limits of the head on which it runs. size is 0 if it has no writes.
func RecheckTxn(t *etcdpb.TxnRequest, size int, limits rows.RequestLimits) error {
	if limits.AreDefault() {
		return nil
	}
	if err := validateOps(t, int(limits.TxnOps())); err != nil {
		return err
	}
	return CheckRequestSize(size, limits)
}
