package serve

import (
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

func TestEveryFieldOfModifyStepSelectsAValidStep(t *testing.T) {
	fields := new(pb.ModifyStep).ProtoReflect().Descriptor().Oneofs().ByName("operation").Fields()
	for i := range fields.Len() {
		field, step := fields.Get(i), &pb.ModifyStep{Key: []byte("k"), TtlMs: 1}
		value := field.Default()
		if field.Kind() == protoreflect.BytesKind {
			value = protoreflect.ValueOfBytes([]byte("v"))
		}
		step.ProtoReflect().Set(field, value)
		sub, err := modifyStep(step)
		if err == nil {
			err = sub.Validate()
		}
		if err != nil || !sub.Modifies() {
			t.Errorf("field %s needs a row in opTable of internal/wire: got %s, %v", field.Name(), sub.Code, err)
		}
	}
	if _, err := modifyStep(&pb.ModifyStep{Key: []byte("k")}); err == nil {
		t.Error("a step without an operation was accepted")
	}
}
