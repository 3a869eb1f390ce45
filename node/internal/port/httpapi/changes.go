package httpapi

import (
	"context"

	"google.golang.org/grpc"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/backup"
)

// changes sends a feed as lines of JSON.
func (x *exchange) changes() error {
	p, req := &x.params, &pb.ChangesRequest{}
	req.Start, req.End = p.keyRange()
	switch p.oneOf("after", "cursor") {
	case "after":
		t, err := backup.ParseTime(p.values["after"])
		if err != nil {
			p.reject("after: %v", err)
		}
		req.From = &pb.ChangesRequest_TimeUnixMs{TimeUnixMs: t.UnixMilli()}
	case "cursor":
		req.From = &pb.ChangesRequest_Cursor{Cursor: p.values["cursor"]}
	}
	if p.err != nil {
		return p.err
	}
	return sendLines(x, func(ctx context.Context) (grpc.ServerStreamingClient[pb.ChangesResponse], error) {
		return pb.NewWatchServiceClient(x.conn).Changes(ctx, req)
	}, (*encoder).changesResponse)
}

func (e *encoder) changesResponse(resp *pb.ChangesResponse) {
	for _, ev := range resp.Events {
		e.event(ev)
		if ev.Version != 0 {
			e.version(ev.Version)
		}
		e.expires(ev.ExpiresUnixMs)
		e.endLine()
	}
	e.beginObject()
	switch {
	case resp.Mark != nil:
		e.word("kind", "mark")
		e.word("point", resp.Mark.Point)
		e.word("time", formatTime(resp.Mark.TimeUnixMs))
		e.word("cursor", resp.Cursor)
	case resp.Cursor != "":
		e.word("kind", "progress")
		e.word("cursor", resp.Cursor)
	default:
		e.word("kind", "heartbeat")
	}
	e.endLine()
}
