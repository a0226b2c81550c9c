package jepsen

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/historypb"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// These watches use etcd's protocol directly, without a client library that resumes, sorts or filters. So the checkers
// see exactly what the server has sent.

// errNeverCreated means that the node has not created a requested watch.
var errNeverCreated = errors.New("watch not created in time")

// readAhead is the number of buffered responses per watch. When a buffer is full, the stream is not read, so that the
// node notices a slow client.
const readAhead = 4

// watchStream is a stream of watches to one node.
type watchStream struct {
	ownedConn *cluster.NodeConn // connection to close with the stream; nil if the caller owns it
	stream    pb.Watch_WatchClient
	cancel    context.CancelFunc
	sendMu    sync.Mutex // held during Send

	mu      sync.Mutex
	watches map[int64]*activeWatch
	pending []*activeWatch // requested but not created yet, in order
	lastID  int64
	ended   bool
}

// activeWatch is one watch on a stream.
type activeWatch struct {
	id        int64 // 0 until the node has chosen it
	created   bool
	responses chan *pb.WatchResponse // closed when the stream breaks
	stopped   chan struct{}          // closed by stopWatch
}

// openStream opens a stream on conn. If ownedConn is not nil, it is closed with the stream.
func openStream(conn *cluster.NodeConn, ownedConn *cluster.NodeConn) (*watchStream, error) {
	ctx, cancel := context.WithCancel(context.Background())
	if conn.Keyspace.Name != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, base.KeyspaceHeader, conn.Keyspace.Name)
	}
	in, err := pb.NewWatchClient(conn.Conn).Watch(ctx)
	if err != nil {
		cancel()
		return nil, err
	}
	s := &watchStream{ownedConn: ownedConn, stream: in, cancel: cancel, watches: make(map[int64]*activeWatch)}
	go s.receive()
	return s, nil
}

// watch requests a watch. The client chooses the watch ID if chooseID is set, and otherwise the node does. etcd's
// clients use both ways.
func (s *watchStream) watch(req *historypb.WatchRequest, chooseID bool) (*activeWatch, error) {
	f := &activeWatch{responses: make(chan *pb.WatchResponse, readAhead), stopped: make(chan struct{})}
	create := &pb.WatchCreateRequest{
		Key:            req.Key,
		RangeEnd:       req.RangeEnd,
		StartRevision:  req.StartRevision,
		PrevKv:         req.PrevKv,
		ProgressNotify: req.ProgressNotify,
		Fragment:       req.Fragment,
	}
	if req.NoPut {
		create.Filters = append(create.Filters, pb.WatchCreateRequest_NOPUT)
	}
	if req.NoDelete {
		create.Filters = append(create.Filters, pb.WatchCreateRequest_NODELETE)
	}
	s.sendMu.Lock() // held until after Send, so that pending has the order of the requests
	defer s.sendMu.Unlock()
	s.mu.Lock()
	if s.ended {
		s.mu.Unlock()
		return nil, io.EOF
	}
	if chooseID {
		s.lastID++
		f.id, create.WatchId = s.lastID, s.lastID
	}
	s.pending = append(s.pending, f)
	s.mu.Unlock()
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
	if err := s.stream.Send(request); err != nil {
		s.stopWatch(f)
		return nil, err
	}
	return f, nil
}

func (s *watchStream) requestProgress() {
	s.sendMu.Lock()
	defer s.sendMu.Unlock()
	// If Send fails, the stream is broken, which receive handles.
	_ = s.stream.Send(&pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}},
	})
}

// stopWatch cancels a watch, and drops its later responses.
func (s *watchStream) stopWatch(f *activeWatch) {
	close(f.stopped)
	s.mu.Lock()
	created, ended := f.created, s.ended
	if created {
		delete(s.watches, f.id)
	}
	s.mu.Unlock()
	if !created || ended {
		return // receive cancels a watch that is created later
	}
	s.cancelWatch(f.id)
}

func (s *watchStream) cancelWatch(id int64) {
	s.sendMu.Lock()
	defer s.sendMu.Unlock()
	// If Send fails, the stream is broken, which receive handles.
	_ = s.stream.Send(&pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}},
	})
}

// receive distributes responses in order until the stream breaks.
func (s *watchStream) receive() {
	for {
		r, err := s.stream.Recv()
		if err != nil {
			s.onBroken()
			return
		}
		for _, f := range s.targets(r) {
			select {
			case f.responses <- r:
			case <-f.stopped:
				if r.Created && !r.Canceled {
					s.cancelWatch(r.WatchId)
				}
			}
		}
	}
}

// targets returns the watches that a response is for. A progress notification without an ID is for all created watches,
// and any other response is for at most one watch.
func (s *watchStream) targets(r *pb.WatchResponse) (out []*activeWatch) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case r.Created && len(s.pending) > 0:
		// An id chosen by the client identifies the watch. Otherwise the responses have the order of the requests.
		i := max(0, slices.IndexFunc(s.pending, func(f *activeWatch) bool { return f.id != 0 && f.id == r.WatchId }))
		f := s.pending[i]
		s.pending = slices.Delete(s.pending, i, i+1)
		if !r.Canceled {
			f.id, f.created = r.WatchId, true
			s.watches[f.id] = f
		}
		return []*activeWatch{f}
	case r.WatchId < 0 && !r.Canceled:
		for _, f := range s.watches {
			out = append(out, f)
		}
	case s.watches[r.WatchId] != nil:
		out = append(out, s.watches[r.WatchId])
		if r.Canceled {
			delete(s.watches, r.WatchId)
		}
	}
	return out
}

func (s *watchStream) onBroken() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ended = true
	for _, f := range s.pending {
		close(f.responses)
	}
	for _, f := range s.watches {
		close(f.responses)
	}
	s.pending, s.watches = nil, nil
	s.cancel()
	if s.ownedConn != nil {
		s.ownedConn.Close()
	}
}

func (s *watchStream) isBroken() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ended
}

// streams contains the shared streams of a stage, one for each node and keyspace.
type streams struct {
	mu     sync.Mutex
	shared map[string]*watchStream
}

func (x *streams) get(
	ctx context.Context, d cluster.Dialer, address string, ks cluster.Keyspace,
) (*watchStream, error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	name := address + " " + ks.Name
	if s := x.shared[name]; s != nil && !s.isBroken() {
		return s, nil
	}
	k, err := d.Dial(ctx, address, ks)
	if err != nil {
		return nil, err
	}
	s, err := openStream(k, k)
	if err != nil {
		k.Close()
		return nil, err
	}
	if x.shared == nil {
		x.shared = make(map[string]*watchStream)
	}
	x.shared[name] = s
	return s, nil
}

// close ends all streams.
func (x *streams) close() {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, s := range x.shared {
		s.cancel()
	}
}

// runWatch executes a WatchRequest at the caller's node.
func (c *caller) runWatch(ctx context.Context, req *historypb.WatchRequest) (*historypb.WatchResponse, error) {
	var (
		s   *watchStream
		err error
	)
	if req.Shared {
		s, err = c.pool.streams.get(ctx, c.pool.Dialer, c.conn.Address, c.keyspace)
	} else if s, err = openStream(c.conn, nil); err == nil {
		defer s.cancel()
	}
	if err != nil {
		return nil, err
	}
	f, err := s.watch(req, req.Shared)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errNeverCreated, err)
	}
	defer s.stopWatch(f)
	log := linearizability.NewWatchRecorder(req.StartRevision)
	if err := c.pool.recordWatch(ctx, f.responses, s.requestProgress, req, log); err != nil {
		return nil, err
	}
	return log.Response(), nil
}

// recordWatch records the responses of a watch until an end condition of the request holds. It returns an error if the
// watch was not created.
func (pool *clientPool) recordWatch(
	ctx context.Context,
	responses <-chan *pb.WatchResponse,
	requestProgress func(),
	req *historypb.WatchRequest,
	log *linearizability.WatchRecorder,
) error {
	limit := time.NewTimer(pool.ScaleTimeout(cluster.RequestTimeout))
	if req.ForMicros > 0 {
		limit.Reset(micros(req.ForMicros))
	}
	defer limit.Stop()
	var progressTicks <-chan time.Time
	if req.ProgressMicros > 0 {
		t := time.NewTicker(micros(req.ProgressMicros))
		defer t.Stop()
		progressTicks = t.C
	}
	created := log.Next() > 0
	for {
		select {
		case r, ok := <-responses:
			if !ok && !created {
				return fmt.Errorf("%w: its stream broke", errNeverCreated)
			}
			if !ok {
				log.Broken("its stream broke")
				return nil
			}
			if r.Created && r.Canceled {
				return fmt.Errorf("%w: %s", errNeverCreated, r.CancelReason)
			}
			created = created || r.Created
			if pool.recordResponse(r, log) || log.IsDone(req) {
				return nil
			}
			if req.PauseMicros > 0 {
				cluster.Sleep(ctx, micros(req.PauseMicros))
			}
		case <-progressTicks:
			requestProgress()
		case <-limit.C:
			if !created {
				return errNeverCreated
			}
			return nil
		case <-ctx.Done():
			if !created {
				return errNeverCreated
			}
			return nil
		}
	}
}

func micros(n int64) time.Duration { return time.Duration(n) * time.Microsecond }

// recordResponse records a response, and reports whether it has ended the watch.
func (pool *clientPool) recordResponse(r *pb.WatchResponse, log *linearizability.WatchRecorder) (ended bool) {
	at, revision := pool.recorder.clock(), r.Header.GetRevision()
	switch {
	case r.Canceled && r.CompactRevision > 0:
		log.Compacted(at, r.CompactRevision, r.CancelReason)
		return true
	case r.Canceled:
		log.Broken(r.CancelReason)
		return true
	case r.Created:
		log.Created(at, revision)
	case len(r.Events) == 0:
		log.Progress(at, revision)
	default:
		log.Events(at, revision, r.Events, r.Fragment)
	}
	return false
}
