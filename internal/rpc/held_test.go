package rpc

import (
	"context"
	"testing"

	"google.golang.org/protobuf/types/known/wrapperspb"
)

// The test makes the calls that gRPC makes during a send. If the call is canceled meanwhile, gRPC may never free its own reference.
func TestAResponseIsGoneIfItsCallIsCanceledDuringTheSend(t *testing.T) {
	message := wrapperspb.Bytes(make([]byte, 100<<10))
	for _, canceled := range []bool{true, false} {
		ctx, cancel := context.WithCancel(t.Context())
		gone := 0
		data, err := NewCodec().Marshal(&Held{Message: message, Gone: func() { gone++ }, Call: ctx})
		if err != nil {
			t.Fatal(err)
		}
		data.Ref() // for the queue of the connection
		if canceled {
			cancel()
		}
		data.Free() // the send returns
		cancel()    // the call ends
		reader := data.Reader()
		data.Free() // the writer has taken the response from the queue
		if (gone == 1) != canceled {
			t.Errorf("canceled %t: Gone was called %d times before the response was written", canceled, gone)
		}
		if reader.Close(); gone != 1 {
			t.Errorf("canceled %t: Gone was called %d times", canceled, gone)
		}
	}
}
