package client

import (
	"context"
	"errors"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/internal/assert"
)

// errSlow detaches a watch from a shared stream because its caller is too slow.
var errSlow = errors.New("watch consumer too slow")

// watcher is the state of one watch: the received updates that the caller has not taken, and the next revision to
// request. Everything before that revision is in the queue or was returned to the caller. Only this state survives a
// change of streams.
type watcher struct {
	kv        KV
	options   WatchOptions
	dedicated bool  // use a dedicated stream; accessed only by the caller's goroutine
	id        int64 // watch ID on the current stream; guarded by watches.mu

	ready chan struct{} // signals a new update or the end of the stream
	room  chan struct{} // signals that the caller took an update

	mu      sync.Mutex
	next    int64 // next revision to receive; 0 until the node reports the current one
	queue   []Update
	bytes   int             // approximate size of the queue
	partial []*mvccpb.Event // events of an incomplete response
	created bool            // the node confirmed the watch on the current stream
	endErr  error           // why the watch left its stream; nil while attached
}

// reset prepares the watch for another stream.
func (w *watcher) reset() {
	w.mu.Lock()
	defer w.mu.Unlock()
	assert.Debug(len(w.queue) == 0, "a watch changes streams before its caller has taken all updates")
	w.partial, w.created, w.endErr = nil, false, nil
}

// wasCreated reports whether the node confirmed the watch on the last stream.
func (w *watcher) wasCreated() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.created
}

// take waits for the next update. It returns the queued updates first, and then the error that ended the stream. Once
// ctx has ended, it returns no more updates: the queue of a slow caller may never be empty.
func (w *watcher) take(ctx context.Context) (Update, error) {
	for {
		if err := ctx.Err(); err != nil {
			return Update{}, err
		}
		w.mu.Lock()
		if len(w.queue) > 0 {
			u := w.queue[0]
			w.queue[0] = Update{}
			w.queue = w.queue[1:]
			w.bytes -= size(u)
			assert.Debug(w.bytes >= 0 && (w.bytes == 0) == (len(w.queue) == 0), "the size of a watch's queue is wrong")
			w.mu.Unlock()
			wake(w.room)
			return u, nil
		}
		endErr := w.endErr
		w.mu.Unlock()
		if endErr != nil {
			return Update{}, endErr
		}
		select {
		case <-w.ready:
		case <-ctx.Done():
			return Update{}, ctx.Err()
		}
	}
}

// wake signals c without blocking. The signal is kept until the receiver reads it.
func wake(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// end detaches the watch from its stream.
func (w *watcher) end(err error) {
	w.mu.Lock()
	if w.endErr == nil {
		w.endErr = err
	}
	w.mu.Unlock()
	wake(w.ready)
}

// onCreated records that the node has created the watch at the given revision, and will send all later changes.
func (w *watcher) onCreated(revision int64) {
	w.mu.Lock()
	w.created = true
	if w.next == 0 {
		w.next = revision + 1
		w.put(Update{Revision: revision})
	}
	w.mu.Unlock()
	wake(w.ready)
}

// progress records that everything up to revision was received.
func (w *watcher) progress(revision int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.created || revision < w.next {
		return
	}
	w.next = revision + 1
	if !w.options.Progress {
		return
	}
	if n := len(w.queue); n > 0 && len(w.queue[n-1].Events) == 0 {
		w.queue[n-1].Revision = revision
		return
	}
	w.put(Update{Revision: revision})
	wake(w.ready)
}

// receive queues the events of a response, and returns the size of the queue. Only the last fragment of a response ends
// at a revision boundary.
func (w *watcher) receive(r *pb.WatchResponse) (waiting int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	events := r.Events
	if r.Fragment || len(w.partial) > 0 {
		w.partial = append(w.partial, r.Events...)
		if r.Fragment {
			return w.bytes
		}
		events, w.partial = w.partial, nil
	}
	for len(events) > 0 {
		u := Update{Revision: events[0].Kv.ModRevision}
		for len(events) > 0 && events[0].Kv.ModRevision == u.Revision {
			u.Events = append(u.Events, event(events[0]))
			events = events[1:]
		}
		w.put(u)
		w.next = u.Revision + 1
	}
	wake(w.ready)
	return w.bytes
}

func (w *watcher) put(u Update) {
	w.queue = append(w.queue, u)
	w.bytes += size(u)
}

// size returns the approximate memory usage of an update.
func size(u Update) int {
	n := updateOverheadBytes
	for _, e := range u.Events {
		n += updateOverheadBytes + len(e.Key) + len(e.Value)
		if e.Prev != nil {
			n += updateOverheadBytes + len(e.Prev.Key) + len(e.Prev.Value)
		}
	}
	return n
}

// waitForRoom waits until the queue is small enough, or the watch or its stream ends.
func (w *watcher) waitForRoom(ctx context.Context) {
	for {
		w.mu.Lock()
		room := w.bytes <= watchQueueBytes || w.endErr != nil
		w.mu.Unlock()
		if room {
			return
		}
		select {
		case <-w.room:
		case <-ctx.Done():
			return
		}
	}
}
