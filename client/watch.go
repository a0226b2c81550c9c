package client

import (
	"context"
	"errors"
	"fmt"
	"iter"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
)

// WatchOptions selects the events of a Watch.
type WatchOptions struct {
	Span
	From     int64 // first revision; 0: only future changes
	PrevKV   bool  // add the previous version of the key to each event, unless it was compacted
	NoPut    bool  // skip writes
	NoDelete bool  // skip deletions
	// Progress also requests updates without events, which report progress while the keys do not change.
	Progress bool
}

// Update contains all changes of one revision in the watched span, so transactions are never split. An update without
// events reports that the watch has returned everything up to Revision.
type Update struct {
	Revision int64
	Events   []Event // in the order of the writes
}

// Event is a change of one key. After a deletion, only Key and ModRevision are set.
type Event struct {
	KeyValue
	Deleted bool
	// Prev is the previous version of the key, if WatchOptions.PrevKV is set. It is nil if the key did not exist, or if
	// that version was compacted.
	Prev *KeyValue
}

// Compacted reports that a watch needs revisions that were compacted. Revision is the earliest available one. Read the
// span again, and watch from the revision of that read. errors.Is finds ErrCompacted in it.
type Compacted struct{ Revision int64 }

func (e *Compacted) Error() string {
	return fmt.Sprintf("watch: the requested revision was compacted: the earliest available one is %d", e.Revision)
}
func (e *Compacted) Unwrap() error { return ErrCompacted }

// Watch iterates over the changes of a span. It returns each revision that changes the span exactly once and in order,
// across node failures, splits, merges and moves. It ends when the caller stops or ctx ends, or with an error.
//
//	for u, err := range c.Watch(ctx, client.WatchOptions{Span: client.Prefix("shards/"), From: page.Revision + 1}) {
//		if err != nil {
//			return err // if it is a *client.Compacted, read the span again
//		}
//		for _, e := range u.Events {
//			…
//		}
//	}
//
// A watch without From begins with an update without events. The watch returns all changes after the Revision of that
// update.
//
// If its node fails, a watch resumes on another one, after the last revision received. The watches of a client share
// one stream per node. If a slow caller lets more than watchQueueBytes accumulate, the watch moves to a dedicated
// stream with flow control: its events remain on the node, and other watches are not delayed.
func (k KV) Watch(ctx context.Context, o WatchOptions) iter.Seq2[Update, error] {
	return func(yield func(Update, error) bool) {
		w := &watcher{kv: k, options: o, next: o.From, ready: make(chan struct{}, 1), room: make(chan struct{}, 1)}
		if err := w.run(ctx, yield); err != nil && !errors.Is(err, errStopped) {
			yield(Update{}, err)
		}
	}
}

// run runs the watch on one stream after the other, until it ends permanently.
func (w *watcher) run(ctx context.Context, yield func(Update, error) bool) error {
	wait, lastAddr := base.ReconnectMin, ""
	for {
		w.reset()
		s, err := w.kv.client.watches.join(ctx, w, lastAddr)
		if err == nil {
			err = w.yieldUpdates(ctx, yield)
			w.kv.client.watches.leave(s, w)
			lastAddr = s.conn.addr
		}
		switch {
		case errors.Is(err, errSlow):
			w.dedicated, lastAddr = true, ""
			continue // resume at once, after the last update that was queued
		case errors.Is(err, errStopped):
			return err
		case ctx.Err() != nil:
			return ctx.Err()
		case !isTransient(err):
			return err
		}
		w.dedicated = false
		if w.wasCreated() && !errors.Is(err, rpctypes.ErrNoLeader) {
			wait = base.ReconnectMin
		}
		pause(ctx, wait)
		wait = base.ReconnectBackoff.Next(wait)
	}
}

// isTransient reports whether the watch can resume after err. Watches have no effect on the cluster, so any error other
// than a rejection is transient.
func isTransient(err error) bool {
	var (
		unavailable *Unavailable
		throttled   *Throttled
	)
	if errors.As(err, &unavailable) || errors.As(err, &throttled) {
		return true
	}
	st, ok := status.FromError(err)
	return ok && (st.Code() == codes.Internal || st.Code() == codes.Unknown) // gRPC codes for some broken streams
}

// yieldUpdates yields updates until the watch is detached from its stream.
func (w *watcher) yieldUpdates(ctx context.Context, yield func(Update, error) bool) error {
	for {
		u, err := w.take(ctx)
		if err != nil {
			return err
		}
		if !yield(u, nil) {
			return errStopped
		}
	}
}

// request returns the request that creates or resumes the watch.
func (w *watcher) request(id int64) *pb.WatchRequest {
	w.mu.Lock()
	defer w.mu.Unlock()
	key, end := w.options.wire()
	if w.options.Start != "" && w.options.End == w.options.Start+"\x00" {
		end = nil // etcd's encoding of a single key
	}
	r := &pb.WatchCreateRequest{
		Key: key, RangeEnd: end, StartRevision: w.next, PrevKv: w.options.PrevKV, WatchId: id, Fragment: true,
		// Request progress even if the caller did not, so that the watch can resume from a recent revision.
		ProgressNotify: true,
	}
	if w.options.NoPut {
		r.Filters = append(r.Filters, pb.WatchCreateRequest_NOPUT)
	}
	if w.options.NoDelete {
		r.Filters = append(r.Filters, pb.WatchCreateRequest_NODELETE)
	}
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}}
}

func event(e *mvccpb.Event) Event {
	out := Event{KeyValue: keyValue(e.Kv), Deleted: e.Type == mvccpb.Event_DELETE}
	if e.PrevKv != nil {
		prev := keyValue(e.PrevKv)
		out.Prev = &prev
	}
	return out
}
