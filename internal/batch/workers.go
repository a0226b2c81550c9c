package batch

import (
	"sync"

	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/internal/assert"
)

// workers runs the calls of a stream concurrently. It reuses goroutines, because growing the stack of a new one takes a
// third of the CPU of a get. A call never waits for another call to end: while calls are queued, one more goroutine is
// always on its way to take the next. So calls that do not block share a few goroutines. It is safe for concurrent use.
type workers struct {
	run       func(*servedCall)
	idleSlots *semaphore.Weighted // limits the idle goroutines of all streams
	running   sync.WaitGroup

	mu       sync.Mutex
	hasWork  sync.Cond
	queue    []*servedCall
	idle     int  // goroutines that wait for hasWork
	isWaking bool // a goroutine is about to look at the queue. Invariant: isWaking || len(queue) == 0
	stopped  bool
}

func newWorkers(run func(*servedCall), idleSlots *semaphore.Weighted) *workers {
	w := &workers{run: run, idleSlots: idleSlots}
	w.hasWork.L = &w.mu
	return w
}

// start starts a call. It must not be called after stop.
func (w *workers) start(c *servedCall) {
	w.mu.Lock()
	defer w.mu.Unlock()
	assert.Debug(!w.stopped, "a call starts after its stream has ended")
	assert.Debug(w.isWaking || len(w.queue) == 0, "a call is queued, and no goroutine is on its way")
	w.queue = append(w.queue, c)
	w.wakeLocked()
}

// stop returns when all calls and goroutines have ended.
func (w *workers) stop() {
	w.mu.Lock()
	w.stopped, w.idle = true, 0
	w.hasWork.Broadcast()
	w.mu.Unlock()
	w.running.Wait()
	assert.Debug(len(w.queue) == 0, "a call was accepted and never executed")
}

func (w *workers) wakeLocked() {
	if w.isWaking || len(w.queue) == 0 {
		return
	}
	w.isWaking = true
	if w.idle > 0 {
		w.idle--
		w.hasWork.Signal()
	} else {
		w.running.Go(w.work)
	}
}

func (w *workers) work() {
	w.mu.Lock()
	for {
		for w.isWaking = false; len(w.queue) > 0; {
			c := w.queue[0]
			w.queue[0], w.queue = nil, w.queue[1:]
			w.wakeLocked()
			w.mu.Unlock()
			w.run(c)
			w.mu.Lock()
		}
		if w.stopped || !w.idleSlots.TryAcquire(1) {
			w.mu.Unlock()
			return
		}
		w.idle++
		w.hasWork.Wait()
		w.idleSlots.Release(1)
	}
}
