package serve

import (
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

// checkFields rejects a request of KVService with a field that this node does not know. Protocol buffers would drop it, and with it
// perhaps a condition or a bound of a write.
func checkFields(method string, req any) error {
	m, ok := req.(proto.Message)
	if !ok || !strings.HasPrefix(method[1:], pb.KVService_ServiceDesc.ServiceName) {
		return nil
	}
	if get, ok := req.(*pb.GetRequest); ok && get.Read == nil && len(get.ProtoReflect().GetUnknown()) == 0 {
		return nil // walking the fields would take a twentieth of the time of a get
	}
	return checkMessage(m.ProtoReflect())
}

func checkMessage(m protoreflect.Message) (err error) {
	if unknown := m.GetUnknown(); len(unknown) > 0 {
		number, _, _ := protowire.ConsumeTag(unknown)
		return invalid("field %d of %s is unknown to this node, or has another type: use the kv.proto of the node's release, or upgrade the node",
			number, m.Descriptor().Name())
	}
	fields := m.Descriptor().Fields()
	for i := 0; i < fields.Len() && err == nil; i++ {
		switch f := fields.Get(i); {
		case f.Kind() != protoreflect.MessageKind || !m.Has(f):
		case f.IsList():
			list := m.Get(f).List()
			for k := 0; k < list.Len() && err == nil; k++ {
				err = checkMessage(list.Get(k).Message())
			}
		default:
			err = checkMessage(m.Get(f).Message())
		}
	}
	return err
}
