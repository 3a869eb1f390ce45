package longjob

import (
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/base"
)

// Text returns the message of an error without its code, and "" for nil.
func Text(err error) string { return status.Convert(err).Message() }

// AtNode puts the node that has met an error before its message, and keeps its code. It returns nil for nil.
func AtNode(node base.StoreID, err error) error {
	if err == nil {
		return nil
	}
	s := status.Convert(err).Proto()
	s.Message = node.String() + ": " + s.Message
	return status.ErrorProto(s)
}
