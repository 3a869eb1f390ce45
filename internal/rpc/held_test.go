package rpc

import (
	"context"
	"testing"

	"google.golang.org/protobuf/types/known/wrapperspb"
)

// The test makes the calls that gRPC makes during a send. If the call is canceled meanwhile, gRPC may never free its own reference.
func TestAnAnswerIsGoneIfItsCallIsCanceledDuringTheSend(t *testing.T) {
	message := wrapperspb.Bytes(make([]byte, 100<<10))
	for name, answer := range map[string]func(context.Context, func()) any{
		"held": func(ctx context.Context, gone func()) any { return &Held{Message: message, Gone: gone, Call: ctx} },
		"spliced": func(ctx context.Context, gone func()) any {
			return &Spliced{Message: &wrapperspb.BytesValue{}, Field: 1, Parts: [][]byte{message.Value}, Gone: gone, Call: ctx}
		},
	} {
		for _, canceled := range []bool{true, false} {
			ctx, cancel := context.WithCancel(t.Context())
			gone := 0
			data, err := NewCodec().Marshal(answer(ctx, func() { gone++ }))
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
			data.Free() // the writer has taken the answer from the queue
			if (gone == 1) != canceled {
				t.Errorf("%s, canceled %t: Gone was called %d times before the answer was written", name, canceled, gone)
			}
			if reader.Close(); gone != 1 {
				t.Errorf("%s, canceled %t: Gone was called %d times", name, canceled, gone)
			}
		}
	}
}
