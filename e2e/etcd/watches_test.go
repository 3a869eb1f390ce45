package etcd

import (
	"context"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

const (
	// allWatches is the id in a response to a progress request.
	allWatches = -1
	// lastingWatch is the id of a watch of all keys that every stream has.
	lastingWatch = 1 << 40
	// maxWatches bounds the watches of a stream, so that a long run does not slow down.
	maxWatches = 8
	// maxFragmentBytes is what a client that asks for fragments must be able to receive: the largest request and gRPC's overhead.
	maxFragmentBytes = 2 << 20
)

// streamPair is a watch stream to etcd and one to a node, with the same watches.
type streamPair struct{ etcd, keyspace *watchStream }

// watchStream collects the events of each watch. Servers may group events into responses as they like, so it only checks that
// the grouping follows the rules.
type watchStream struct {
	t         *testing.T
	name      string
	stream    pb.Watch_WatchClient
	close     context.CancelFunc
	watches   map[int64]*watchState
	fragments int
}

type watchState struct {
	request  *pb.WatchCreateRequest
	events   []*mvccpb.Event // not compared yet
	complete int64           // all events up to this revision have arrived
}

func (p *pair) openStream(e endpoint) *watchStream {
	ctx, cancel := context.WithCancel(p.t.Context())
	stream := must(pb.NewWatchClient(e.conn).Watch(ctx))(p.t)
	return &watchStream{t: p.t, name: e.host, stream: stream, close: cancel, watches: map[int64]*watchState{}}
}

// reopenStreams replaces the streams of all nodes. Each gets one watch that stays, because a stream without watches ignores progress
// requests.
func (p *pair) reopenStreams() {
	defer p.actAs(p.root)()
	for _, s := range p.streams {
		s.close()
	}
	p.streams = nil
	for _, node := range p.nodes {
		s := &streamPair{p.openStream(p.reference), p.openStream(node)}
		p.create(s, &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: toEnd, WatchId: lastingWatch})
		p.streams = append(p.streams, s)
	}
}

func (s *streamPair) close() {
	s.etcd.close()
	s.keyspace.close()
}

func (s *watchStream) send(req *pb.WatchRequest) {
	if err := s.stream.Send(req); err != nil {
		s.t.Errorf("send to %s: %v", s.name, err)
	}
}

// receive reads responses up to the next one that creates or cancels a watch, or that reports progress up to a revision to all
// watches.
func (s *watchStream) receive(progress int64) *pb.WatchResponse {
	defer time.AfterFunc(requestLimit, s.close).Stop()
	for {
		resp, err := s.stream.Recv()
		switch {
		case err != nil:
			s.t.Fatalf("watch stream of %s: %v", s.name, err)
		case resp.Created || resp.Canceled:
			return resp
		case resp.WatchId != allWatches:
			s.record(resp)
		case progress > 0 && resp.Header.Revision >= progress:
			return resp
		}
	}
}

func (s *watchStream) record(resp *pb.WatchResponse) {
	w := s.watches[resp.WatchId]
	switch {
	case w == nil:
		s.t.Fatalf("%s has sent a response for no watch: %s", s.name, describe(resp))
	case len(resp.Events) == 0 && !w.request.ProgressNotify, resp.Fragment && !w.request.Fragment:
		s.t.Fatalf("%s has sent what %s did not ask for: %s", s.name, describe(w.request), describe(resp))
	case len(resp.Events) == 0:
		w.complete = max(w.complete, resp.Header.Revision)
		return
	case w.request.Fragment && len(resp.Events) > 1 && proto.Size(resp) > maxFragmentBytes:
		s.t.Fatalf("%s has sent a fragment of %d bytes", s.name, proto.Size(resp))
	}
	first, last := resp.Events[0].Kv.ModRevision, resp.Events[len(resp.Events)-1].Kv.ModRevision
	if first <= w.complete || last > resp.Header.Revision {
		s.t.Fatalf("%s has sent revisions %d to %d with the header %v, after all of revision %d", s.name, first, last, resp.Header, w.complete)
	}
	if w.events = append(w.events, resp.Events...); resp.Fragment {
		s.fragments++
	} else {
		w.complete = last
	}
}

// create creates a watch on both streams, and reports whether they have accepted it.
func (p *pair) create(s *streamPair, r *pb.WatchCreateRequest) bool {
	var responses []*pb.WatchResponse
	for _, side := range []*watchStream{s.etcd, s.keyspace} {
		side.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}})
		resp := side.receive(0)
		if responses = append(responses, resp); !resp.Canceled {
			side.watches[resp.WatchId] = &watchState{request: r}
		}
	}
	p.responses++
	p.requireEqual(r, responses[0], responses[1])
	return !responses[0].Canceled
}

// watch creates a watch at a random node.
func (p *pair) watch(r *pb.WatchCreateRequest) {
	node := p.gen.IntN(len(p.nodes))
	if r.StartRevision > 0 && r.StartRevision < p.etcd.Server.KV().FirstRev() {
		p.watchCompacted(p.nodes[node], r)
	} else if s := p.streams[node]; len(s.etcd.watches) < maxWatches {
		p.lastStart = max(p.lastStart, r.StartRevision)
		p.create(s, r)
	}
}

// watchCompacted uses streams of its own, because etcd keeps the id of such a watch, and ignores progress requests on its stream,
// until the client cancels it too.
func (p *pair) watchCompacted(node endpoint, r *pb.WatchCreateRequest) {
	s := &streamPair{p.openStream(p.reference), p.openStream(node)}
	defer s.close()
	if p.create(s, r) {
		want, got := s.etcd.receive(0), s.keyspace.receive(0)
		got.Header.Revision = 0 // etcd leaves it out
		p.requireEqual(r, want, got)
	}
}

// cancelWatch cancels a random watch at each node. Before that it cancels one that does not exist, which gets no response.
func (p *pair) cancelWatch() {
	p.syncWatches()
	for _, s := range p.streams {
		id := oneOf(p.gen, slices.Sorted(maps.Keys(s.etcd.watches))...)
		if id == lastingWatch {
			continue
		}
		r := &pb.WatchCancelRequest{WatchId: id}
		var responses []*pb.WatchResponse
		for _, side := range []*watchStream{s.etcd, s.keyspace} {
			for _, r := range []*pb.WatchCancelRequest{{WatchId: lastingWatch + 1}, r} {
				side.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: r}})
			}
			responses = append(responses, side.receive(0))
			delete(side.watches, id)
		}
		p.responses++
		p.requireEqual(r, responses[0], responses[1])
	}
}

// syncWatches waits until all watches have reached the present, and compares their events. It learns that from progress requests.
func (p *pair) syncWatches() {
	defer p.actAs(p.root)()
	// A new revision tells the responses from those to earlier progress requests. A watch of the future would silence them.
	for target := max(p.revision()+1, p.lastStart); p.revision() < target; {
		p.mustCall(&pb.PutRequest{Key: []byte("sync")})
	}
	progress := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}
	for _, s := range p.streams {
		s.keyspace.send(progress)
		p.requireEqual(progress, s.etcd.repeatUntilProgress(progress, p.revision()), s.keyspace.receive(p.revision()))
		changed := map[string]int64{}
		for _, e := range s.etcd.watches[lastingWatch].events {
			if changed[string(e.Kv.Key)] == e.Kv.ModRevision {
				p.repeats[e.Kv.ModRevision] = true
			}
			changed[string(e.Kv.Key)] = e.Kv.ModRevision
		}
		for id, want := range s.etcd.watches {
			got := s.keyspace.watches[id]
			p.requireEqual(want.request, &pb.WatchResponse{Events: want.events}, &pb.WatchResponse{Events: got.events})
			p.events += len(want.events)
			want.events, got.events = nil, nil
		}
	}
}

// repeatUntilProgress is for etcd, which ignores a progress request while a watch is behind.
func (s *watchStream) repeatUntilProgress(req *pb.WatchRequest, revision int64) *pb.WatchResponse {
	done := make(chan struct{})
	var sender sync.WaitGroup
	defer sender.Wait()
	defer close(done)
	sender.Go(func() {
		for {
			s.send(req)
			select {
			case <-done:
				return
			case <-time.After(20 * time.Millisecond):
			}
		}
	})
	return s.receive(revision)
}

// fragments returns how many fragments the keyspace has sent.
func (p *pair) fragments() (n int) {
	for _, s := range p.streams {
		n += s.keyspace.fragments
	}
	return n
}
