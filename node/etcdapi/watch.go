package etcdapi

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/watchhub"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/service"
	"github.com/cairndb/cairn/node/watch"
)

// errWatchID refuses the watch ID -1 (noWatch). A client could not tell the cancellation of such a watch from a refused
// create request, which has the same ID.
var errWatchID = status.Error(codes.InvalidArgument, "etcdserver: the watch ID -1 is reserved")

// watchService implements etcd's Watch service.
type watchService struct {
	pb.UnimplementedWatchServer
	api *API
}

// Watch serves a stream. An idle stream has two goroutines: this one, which ends the stream, and one that blocks in
// Recv, which only the end of the stream can interrupt. A third one sends while output is queued.
func (s *watchService) Watch(stream grpc.BidiStreamingServer[pb.WatchRequest, pb.WatchResponse]) error {
	ctx := stream.Context()
	ks := Keyspace(ctx)
	w := &watchStream{
		api:            s.api,
		stream:         stream,
		pass:           service.PassOf(ctx),
		keyspace:       ks,
		ended:          make(chan struct{}),
		roomFreed:      make(chan struct{}, 1),
		requiresLeader: RequiresLeader(ctx),
	}
	if w.requiresLeader && !s.api.isSharded(ks) {
		if err := s.api.awaitLeader(ctx, ks); err != nil {
			return err
		}
	}
	var err error
	w.nodeStream, err = s.api.node.Parts().Watches.Open(w)
	if err != nil {
		return err
	}
	s.api.watchStreams.add(w)
	defer s.api.watchStreams.remove(w)
	if w.requiresLeader {
		removeGuard := s.api.guards.add(&leaderGuard{hasLeader: w.hasLeaders, end: w.End})
		defer removeGuard()
	}
	defer w.close()
	if err := s.api.node.Parts().Members.CheckServing(); err != nil {
		return err // the node was fenced after it admitted the call; from now on, fencing ends the stream
	}
	received := make(chan error, 1)
	s.api.node.Streams.Go(func() { received <- w.receive() })
	select {
	case err = <-received:
	case <-ctx.Done():
		err = ctx.Err()
	case <-w.ended:
		return w.endError()
	case <-s.api.node.Streams.Ending():
		return base.ErrStopped
	}
	if errors.Is(err, context.Canceled) {
		return rpctypes.ErrGRPCWatchCanceled
	}
	return err
}

// watchStream is the stream of a client.
type watchStream struct {
	api        *API
	stream     grpc.BidiStreamingServer[pb.WatchRequest, pb.WatchResponse]
	pass       *authz.Pass
	keyspace   base.KeyspaceID
	nodeStream watch.Stream
	ended      chan struct{} // closed when the node ends the stream, after err is set
	roomFreed  chan struct{} // capacity 1: signals that the queue shrank

	requiresLeader bool // the client requires a leader

	mu      sync.Mutex
	queue   []watchhub.Out
	queued  int  // size of queue, and of what is being sent
	sending bool // a goroutine is sending
	closed  bool
	err     error
	watches watchTable
}

// receive executes the client's requests until the stream ends.
func (w *watchStream) receive() error {
	for {
		if !w.waitForRoom() {
			return w.stream.Context().Err()
		}
		req, err := w.stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			<-w.stream.Context().Done() // the client sends no more requests, but still receives
			return w.stream.Context().Err()
		case errors.Is(err, rpctypes.ErrGRPCPermissionDenied):
			// checkedStream has refused a request to create a watch. Count the watch anyway, because Outs subtracts a
			// watch from the caller's count for every refusal.
			_ = w.countWatch(0 /* keyBytes */, nil /* start */)
			w.refuse(rpctypes.ErrGRPCPermissionDenied)
			continue
		case err != nil:
			return err
		}
		switch r := req.RequestUnion.(type) {
		case *pb.WatchRequest_CreateRequest:
			if r.CreateRequest != nil {
				w.create(r.CreateRequest)
			}
		case *pb.WatchRequest_CancelRequest:
			if r.CancelRequest != nil {
				w.nodeStream.Cancel(r.CancelRequest.WatchId)
			}
		case *pb.WatchRequest_ProgressRequest:
			if r.ProgressRequest != nil {
				w.nodeStream.Progress()
			}
		}
	}
}

// waitForRoom blocks further requests while the client does not read its output. It returns false when the stream is
// over.
func (w *watchStream) waitForRoom() bool {
	for {
		w.mu.Lock()
		full, closed := w.queued > watchhub.WatchStreamBytes, w.closed
		w.mu.Unlock()
		if closed {
			return false
		}
		if !full {
			return true
		}
		select {
		case <-w.roomFreed:
		case <-w.stream.Context().Done():
			return false
		}
	}
}

// refuse rejects a request to create a watch, in etcd's format. The refusal passes through the node's stream, so that
// responses keep the order of their requests.
func (w *watchStream) refuse(why error) {
	spec := watchhub.Spec{Keyspace: w.keyspace, Refusal: service.ToStatus(why).Error()}
	w.nodeStream.Create(0 /* any watch ID */, spec)
}

// countWatch counts a create request against the caller's limit of watches. start is the watch's first key. The request
// is counted even after an error, so the caller must then call refuse, whose response undoes the count.
func (w *watchStream) countWatch(keyBytes int, start []byte) error {
	weight, err := w.pass.AddWatch(keyBytes)
	info := watchInfo{weight: weight}
	w.mu.Lock()
	defer w.mu.Unlock()
	if n := w.watches.keys; w.requiresLeader && start != nil && n < watchLeaderKeys &&
		(n == 0 || w.api.isSharded(w.keyspace)) {
		info.key = slices.Clone(start[:min(len(start), watchLeaderKeyBytes)])
	}
	w.watches.add(info)
	return err
}

func (w *watchStream) create(r *pb.WatchCreateRequest) {
	start := r.Key
	if len(start) == 0 {
		start = []byte{0} // the smallest key
	}
	if err := cmp.Or(w.countWatch(len(r.Key)+len(r.RangeEnd), start),
		hideSecrets(w.keyspace, r.Key, &r.RangeEnd)); err != nil {
		w.refuse(err)
		return
	}
	if r.WatchId == noWatch {
		w.refuse(errWatchID)
		return
	}
	spec := watchhub.Spec{
		Keyspace: w.keyspace,
		Start:    start,
		From:     base.Revision(r.StartRevision),
		PrevKV:   r.PrevKv,
		Progress: r.ProgressNotify,
		Fragment: r.Fragment,
		NoPut:    slices.Contains(r.Filters, pb.WatchCreateRequest_NOPUT),
		NoDelete: slices.Contains(r.Filters, pb.WatchCreateRequest_NODELETE),
	}
	switch {
	case len(r.RangeEnd) == 0:
		spec.End = append(slices.Clone(spec.Start), 0)
	case len(r.RangeEnd) > 1 || r.RangeEnd[0] != 0:
		spec.End = r.RangeEnd
	}
	w.nodeStream.Create(r.WatchId, spec)
}

// Outs implements watch.Sink.
func (w *watchStream) Outs(outs []watchhub.Out) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.closed {
		return
	}
	if !w.sending {
		assert.Debug(len(w.queue) == 0, "responses wait in a stream that has no sender")
		w.sending = true
		plan := w.api.plans.Get().(*responsePlan)
		w.queue, plan.spare = plan.spare, nil
		// This cannot race with the group's Wait, because the stream's receive goroutine is still in the group.
		w.api.node.Streams.Go(func() { w.send(plan) })
	}
	w.queue = append(w.queue, outs...)
	for i := range outs {
		w.queued += outs[i].Bytes
		if weight := w.watches.onResponse(&outs[i]); weight > 0 {
			w.pass.DropWatch(weight)
		}
	}
}

// End implements watch.Sink.
func (w *watchStream) End(err error) {
	assert.Debug(err != nil, "a watch stream ends without a reason")
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.err == nil {
		w.err = err
		close(w.ended)
	}
}

func (w *watchStream) endError() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.err
}

// close closes the node's stream and drops queued output.
func (w *watchStream) close() {
	w.mu.Lock()
	w.closed, w.queue = true, nil
	w.mu.Unlock()
	w.nodeStream.Close()
	w.wake()
}

func (w *watchStream) wake() {
	select {
	case w.roomFreed <- struct{}{}:
	default:
	}
}

// send sends the queue until it is empty. The client may block it as long as the stream lasts.
func (w *watchStream) send(plan *responsePlan) {
	defer w.api.plans.Put(plan)
	defer plan.release()
	id := w.api.node.Identity()
	header := headerFields{
		cluster: id.ClusterID,
		member:  uint64(id.NodeID),
		term:    func() uint64 { return w.api.node.Parts().Router.Term(w.keyspace) },
	}
	var outs []watchhub.Out
	for {
		outs = w.next(plan, outs)
		if outs == nil {
			return
		}
		plan.arrange(outs)
		bytes := 0
		for _, at := range plan.starts {
			if w.stream.SendMsg(plan.encode(header, at)) != nil {
				return // the stream is over, which ends receive too
			}
			bytes += plan.bytes[at]
			if bytes >= watch.WatchSentBytes {
				w.onSent(bytes)
				bytes = 0
			}
		}
		w.onSent(bytes)
	}
}

// next returns the queue, and recycles the slice that was sent. If the queue is empty, it returns nil, and the next
// output starts a new sender.
func (w *watchStream) next(plan *responsePlan, sent []watchhub.Out) []watchhub.Out {
	w.mu.Lock()
	defer w.mu.Unlock()
	assert.Debug(w.sending, "two goroutines may send on one watch stream")
	outs := w.queue
	if len(outs) == 0 {
		assert.Debug(w.closed || w.queued == 0,
			"a watch stream has sent bytes without reporting them, and will seem full")
		w.queue, w.sending = nil, false
		plan.spare = base.Emptied(sent)
		return nil
	}
	w.queue = base.Emptied(sent)
	return outs
}

func (w *watchStream) onSent(bytes int) {
	if bytes == 0 {
		return
	}
	w.nodeStream.Sent(bytes)
	w.mu.Lock()
	w.queued -= bytes
	assert.Debug(w.queued >= 0, "a watch stream has sent more bytes than it has queued")
	w.mu.Unlock()
	w.wake()
}
