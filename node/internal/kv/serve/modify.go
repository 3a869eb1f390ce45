package serve

import (
	"context"
	"encoding/binary"
	"fmt"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/rpc"
	"github.com/shardd/shardd/internal/wire"
	"github.com/shardd/shardd/router"
)

// modifyStep converts a step of the gRPC API. The table in package wire maps the field that is set to an operation.
func modifyStep(s *pb.ModifyStep) (sub wire.Sub, err error) {
	m := s.ProtoReflect()
	field := m.WhichOneof(m.Descriptor().Oneofs().ByName("operation"))
	if field == nil {
		return sub, invalid("modify without an operation")
	}
	sub.Code = wire.ModifyStepOf(string(field.Name()))
	switch field.Kind() {
	case protoreflect.Int64Kind:
		sub.Value = wire.Number(m.Get(field).Int())
	case protoreflect.Sfixed64Kind:
		sub.Value = binary.LittleEndian.AppendUint64(nil, uint64(m.Get(field).Int()))
	case protoreflect.BytesKind:
		sub.Value = m.Get(field).Bytes()
	}
	sub.Arg = s.TtlMs
	sub.Key, err = userKey(s.Key)
	return sub, err
}

// stepFailed is the status of a batch whose step has failed on a row of a version.
func stepFailed(f wire.Failure, version uint64) error {
	if f.Cause != wire.CauseCondition {
		return invalid("step %d: %s", f.Step, f.Cause)
	}
	return rpc.ConditionFailed(f.Step, version, fmt.Sprintf("step %d does not hold: %s", f.Step, describeVersion(version)))
}

// batchFailed is stepFailed with the row in the details, if that was asked for and fits: gRPC libraries limit a status to 8 KiB.
func batchFailed(ctx context.Context, r *router.Router, op *wire.Op, resp *wire.Response) error {
	failed := stepFailed(wire.FailureOf(resp.Payload), resp.Arg)
	if op.Flags&wire.FlagReturnValue == 0 {
		return failed
	}
	row, err := r.FailedRow(ctx, op.Value, resp)
	if err != nil || len(row.Key[1:])+len(row.Value) > wire.MaxReturnedValue {
		return failed
	}
	s, err := status.Convert(failed).WithDetails(&pb.Row{Key: row.Key[1:], Value: row.Value, Version: row.Version})
	if err != nil {
		return failed
	}
	return s.Err()
}

func unixMillis(expiry uint64) int64 { return wire.TimeOf(expiry).UnixMilli() }

// cutExpiry takes the expiry off the response of a Get that has asked for it.
func cutExpiry(resp *wire.Response, asked bool) int64 {
	if !asked {
		return 0
	}
	return unixMillis(resp.CutExpiry())
}

// describeVersion says which version a failed condition has found.
func describeVersion(version uint64) string {
	if version == 0 {
		return "the key has version 0, which means that it is absent"
	}
	return fmt.Sprintf("the key has version %d", version)
}
