package httpapi

import (
	"bytes"
	"context"
	"net/http"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/feed"
	"github.com/shardd/shardd/transport"
)

func (x *exchange) watchRequest() (*pb.WatchRequest, error) {
	p := &x.params
	req := &pb.WatchRequest{ResetIfLost: p.flag("reset_if_lost")}
	req.Start, req.End = p.keyRange()
	if key, one := p.values["key"]; one {
		for _, other := range rangeParams {
			p.oneOf("key", other)
		}
		if key == "" {
			p.reject("the key is empty: give a key, or watch a prefix")
		}
		req.Start, req.End = []byte(key), []byte(key+"\x00")
	}
	switch p.oneOf("now", "version", "cursor") {
	case "now":
		req.From = &pb.WatchRequest_Now{Now: p.flag("now")}
	case "version":
		req.From = &pb.WatchRequest_Version{Version: p.version("version")}
	case "cursor":
		req.From = &pb.WatchRequest_Cursor{Cursor: p.values["cursor"]}
	}
	if p.err != nil || x.r.Method != http.MethodPost {
		return req, p.err
	}
	// The cursor of a range with many shards is too long for a URL.
	cursor, err := x.readText("the cursor", feed.MaxCursorText)
	req.From = &pb.WatchRequest_Cursor{Cursor: string(cursor)}
	return req, err
}

// watch sends the responses of a watch as lines of JSON. The status is sent with the first line. An error after that is the last
// line.
//
// The call runs in its own goroutine, and this one writes. So a client that does not read never keeps the call from ending.
func (x *exchange) watch() error {
	req, err := x.watchRequest()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(x.ctx)
	defer cancel()
	stream := &watchStream{ctx: ctx, req: req, responses: make(chan *pb.WatchResponse), written: make(chan struct{})}
	ended := make(chan error, 1)
	go func() {
		defer cancel()
		ended <- x.s.callStream(pb.WatchService_Watch_FullMethodName, stream)
	}()
	var out *encoder // nil until the first response
	for {
		select {
		case resp := <-stream.responses:
			if out == nil {
				x.slot.Release() // the cursor has been decoded
				x.w.Header()["Content-Type"] = typeLines
				x.w.Header().Set("X-Accel-Buffering", "no") // nginx would hold the lines back
				out = &encoder{x: x}
			}
			out.watchResponse(resp)
			if out.flush(); out.err != nil || x.control.Flush() != nil {
				cancel()
				<-ended
				return nil
			}
			out.buf = bytes.Buffer{} // an idle watch keeps no buffer
			select {
			case stream.written <- struct{}{}:
			case <-ctx.Done():
			}
		case err := <-ended:
			if err == nil || x.s.stopped.Err() != nil {
				err = errStopping
			}
			if out == nil {
				return err
			}
			out.watchError(err)
			out.flush()
			return nil
		}
	}
}

func (e *encoder) watchResponse(resp *pb.WatchResponse) {
	for _, ev := range resp.Events {
		e.beginObject()
		e.word("kind", kindName(ev.Kind))
		switch ev.Kind {
		case pb.WatchEvent_KIND_DELETE_RANGE, pb.WatchEvent_KIND_RESET:
			e.bytes("start", ev.Key)
			e.bytes("end", ev.End)
		case pb.WatchEvent_KIND_DELETE, pb.WatchEvent_KIND_EXPIRE:
			e.bytes("key", ev.Key)
		default:
			e.bytes("key", ev.Key)
			e.bytes("value", ev.Value)
		}
		e.version(ev.Version)
		e.expires(ev.ExpiresUnixMs)
		e.endLine()
	}
	if resp.Cursor == "" {
		return
	}
	e.beginObject()
	if resp.Mark != nil {
		e.word("kind", "mark")
		e.version(*resp.Mark)
	} else {
		e.word("kind", "progress")
	}
	e.word("cursor", resp.Cursor)
	e.endLine()
}

// kindName returns the name that `shardctl watch` prints, such as delete-range.
func kindName(k pb.WatchEvent_Kind) string {
	return strings.ReplaceAll(strings.ToLower(strings.TrimPrefix(k.String(), "KIND_")), "_", "-")
}

// watchError writes the last line. Its kind is "lost" if the watch cannot be resumed because changes are missing.
func (e *encoder) watchError(err error) {
	kind := "error"
	if status.Code(err) == codes.OutOfRange {
		kind = "lost"
	}
	e.beginObject()
	e.word("kind", kind)
	e.status(err)
	e.endLine()
}

// watchStream is the grpc.ServerStream of a watch.
type watchStream struct {
	ctx       context.Context
	req       *pb.WatchRequest
	responses chan *pb.WatchResponse
	written   chan struct{} // gets an element for each response that has left
}

// SendMsg implements grpc.ServerStream. It returns once the response is written, so at most one response is in memory.
func (s *watchStream) SendMsg(m any) error {
	if held, ok := m.(*transport.Held); ok {
		defer held.Gone()
		m = held.Message
	}
	select {
	case s.responses <- m.(*pb.WatchResponse):
		select {
		case <-s.written:
			return nil
		case <-s.ctx.Done():
		}
	case <-s.ctx.Done():
	}
	return status.FromContextError(s.ctx.Err()).Err()
}

// RecvMsg implements grpc.ServerStream.
func (s *watchStream) RecvMsg(m any) error {
	proto.Merge(m.(proto.Message), s.req)
	return nil
}

// Context implements grpc.ServerStream.
func (s *watchStream) Context() context.Context { return s.ctx }

// SetHeader implements grpc.ServerStream. Metadata does not reach the client.
func (*watchStream) SetHeader(metadata.MD) error { return nil }

// SendHeader implements grpc.ServerStream.
func (*watchStream) SendHeader(metadata.MD) error { return nil }

// SetTrailer implements grpc.ServerStream.
func (*watchStream) SetTrailer(metadata.MD) {}
