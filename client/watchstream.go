package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"

	"google.golang.org/grpc/metadata"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// watches holds the watch streams of a client: a shared one for each node and keyspace, and a dedicated one for each
// slow watch. The first watch opens a stream, and the last one closes it.
type watches struct {
	client *Client

	mu     sync.Mutex // guards this struct and the watch sets of all streams
	shared map[streamKey]*watchStream
}

type streamKey struct{ keyspace, addr string }

// watchStream is one stream, with one receiving and one sending goroutine.
type watchStream struct {
	owner     *watches
	key       streamKey
	conn      *conn
	stream    pb.Watch_WatchClient
	dedicated bool // the stream has a single watch, and stops receiving while that watch's queue is full

	ctx    context.Context
	cancel context.CancelFunc

	// Guarded by watches.mu.
	watches map[int64]*watcher // by watch ID
	pending []int64            // IDs of unanswered create requests, in order
	lastID  int64
	outbox  []*pb.WatchRequest
	ended   bool

	outReady chan struct{}
}

// join attaches a watch to a stream, preferably not to the node at lastAddr.
func (ws *watches) join(ctx context.Context, w *watcher, lastAddr string) (*watchStream, error) {
	key, _ := w.options.wire()
	loc := ws.client.routes.find(w.kv.keyspace, key)
	if !w.dedicated && loc.Addr == "" {
		if s := ws.joinAny(w, lastAddr); s != nil {
			return s, nil
		}
	}
	n, err := ws.client.pickConn(ctx, loc, lastAddr)
	if err != nil {
		return nil, err
	}
	ws.mu.Lock()
	defer ws.mu.Unlock()
	k := streamKey{w.kv.keyspace, n.addr}
	if s := ws.shared[k]; s != nil && !w.dedicated {
		ws.client.conns.release(n)
		s.add(w)
		return s, nil
	}
	s, err := ws.open(k, n, w.dedicated)
	if err != nil {
		ws.client.conns.release(n)
		return nil, err
	}
	s.add(w)
	return s, nil
}

// joinAny attaches a watch to any existing stream, because the leader of its range is unknown.
func (ws *watches) joinAny(w *watcher, lastAddr string) *watchStream {
	ws.mu.Lock()
	defer ws.mu.Unlock()
	for k, s := range ws.shared {
		if k.keyspace == w.kv.keyspace && k.addr != lastAddr {
			s.add(w)
			return s
		}
	}
	return nil
}

// open opens a stream over an existing connection. It asks the node to end the stream if it knows no leader, because
// another node may know one.
func (ws *watches) open(k streamKey, n *conn, dedicated bool) (*watchStream, error) {
	ctx, cancel := context.WithCancel(context.Background())
	s := &watchStream{
		owner:     ws,
		key:       k,
		conn:      n,
		dedicated: dedicated,
		ctx:       ctx,
		cancel:    cancel,
		watches:   make(map[int64]*watcher),
		outReady:  make(chan struct{}, 1),
	}
	var err error
	s.stream, err = pb.NewWatchClient(n.grpcConn).
		Watch(metadata.AppendToOutgoingContext(ctx, base.KeyspaceHeader, k.keyspace,
			rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader))
	if err != nil {
		cancel()
		return nil, outcome(err, false /* sent */, reads)
	}
	if !dedicated {
		assert.Debug(ws.shared[k] == nil, "a node gets a second shared stream for a keyspace")
		ws.shared[k] = s
	}
	go s.send()
	go s.receive()
	return s, nil
}

// add sends the create request of a watch. The client assigns the IDs and never reuses one on the same stream, so late
// responses to detached watches are recognized and dropped.
func (s *watchStream) add(w *watcher) {
	assert.Debug(!s.ended, "a watch joins a stream that has ended")
	assert.Debug(!s.dedicated || len(s.watches) == 0, "a slow watch delays another one")
	assert.Debug(s.dedicated == w.dedicated, "a watch joins the wrong kind of stream")
	s.lastID++
	w.id = s.lastID
	s.watches[s.lastID] = w
	s.pending = append(s.pending, s.lastID)
	s.queue(w.request(s.lastID))
}

func (s *watchStream) queue(r *pb.WatchRequest) {
	s.outbox = append(s.outbox, r)
	wake(s.outReady)
}

// leave detaches a watch, and closes the stream after the last one.
func (ws *watches) leave(s *watchStream, w *watcher) {
	ws.mu.Lock()
	defer ws.mu.Unlock()
	if s.ended {
		return
	}
	if s.watches[w.id] == w {
		delete(s.watches, w.id)
		s.queue(&pb.WatchRequest{
			RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: w.id}},
		})
	}
	if len(s.watches) == 0 {
		s.end()
	}
}

// end closes the stream. The caller holds watches.mu.
func (s *watchStream) end() {
	if s.ended {
		return
	}
	s.ended = true
	if s.owner.shared[s.key] == s {
		delete(s.owner.shared, s.key)
	}
	s.cancel()
	s.owner.client.conns.release(s.conn)
}

func (s *watchStream) send() {
	for {
		s.owner.mu.Lock()
		out := s.outbox
		s.outbox = nil
		s.owner.mu.Unlock()
		for _, r := range out {
			if s.stream.Send(r) != nil {
				return // receive returns the cause
			}
		}
		select {
		case <-s.outReady:
		case <-s.ctx.Done():
			return
		}
	}
}

func (s *watchStream) receive() {
	for {
		r, err := s.stream.Recv()
		if err != nil {
			s.onBroken(err)
			return
		}
		s.deliver(r)
	}
}

// onBroken detaches all watches, because the stream ended with err.
func (s *watchStream) onBroken(err error) {
	if errors.Is(err, io.EOF) {
		err = &Unavailable{Cause: fmt.Errorf("watch stream closed by the node at %s", s.key.addr)}
	} else {
		err = outcome(err, true /* sent */, reads)
	}
	s.owner.mu.Lock()
	defer s.owner.mu.Unlock()
	s.end()
	for _, w := range s.watches {
		w.end(err)
	}
	clear(s.watches)
}

// deliver passes a response to its watch.
func (s *watchStream) deliver(r *pb.WatchResponse) {
	id := r.WatchId
	revision := r.Header.GetRevision()
	s.owner.mu.Lock()
	if id < 0 && !r.Created && !r.Canceled { // a progress notification for all watches of the stream
		for _, w := range s.watches {
			w.progress(revision)
		}
		s.owner.mu.Unlock()
		return
	}
	if r.Created && len(s.pending) > 0 {
		if id < 0 {
			id = s.pending[0] // a rejection has no watch ID, but rejections arrive in the order of the requests
		}
		s.removePending(id)
	}
	w := s.watches[id]
	if r.Canceled {
		delete(s.watches, id)
	}
	s.owner.mu.Unlock()
	switch {
	case w == nil: // detached in the meantime
	case r.Canceled:
		w.end(cancelError(r))
	case r.Created:
		w.onCreated(revision)
	case len(r.Events) == 0:
		w.progress(revision)
	case w.receive(r) <= watchQueueBytes: // the events are queued, and there is room for more
	case s.dedicated:
		w.waitForRoom(s.ctx)
	default:
		s.owner.leave(s, w)
		w.end(errSlow)
	}
}

func (s *watchStream) removePending(id int64) {
	if i := slices.Index(s.pending, id); i >= 0 {
		s.pending = slices.Delete(s.pending, i, i+1)
	}
}

// cancelError returns the error of a watch that the node cancelled.
func cancelError(r *pb.WatchResponse) error {
	if r.CompactRevision > 0 {
		return &Compacted{Revision: r.CompactRevision}
	}
	if r.CancelReason == rpctypes.ErrorDesc(rpctypes.ErrGRPCNoLeader) {
		return &Unavailable{Cause: rpctypes.ErrNoLeader}
	}
	return fmt.Errorf("watch rejected by the node: %s", r.CancelReason)
}
