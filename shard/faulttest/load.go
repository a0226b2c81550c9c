package faulttest

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/shard"
)

// load is the clients of one shard during one fault.
type load struct {
	now     func() time.Duration
	numbers *atomic.Int64 // the last number that a client has tried to write
	pause   time.Duration
	wake    chan struct{} // closing it makes the idle clients send their requests
	stopped chan struct{}
	clients sync.WaitGroup
	writing sync.RWMutex // each write holds it for reading, so locking it holds back all writes

	mu      sync.Mutex
	history history
}

// startLoad starts the clients. The caller must call stop, even after an error.
func (c *cluster) startLoad(ctx context.Context, id shard.ID, pause time.Duration) (*load, error) {
	l := &load{now: c.now, numbers: &c.numbers, pause: pause, wake: make(chan struct{}), stopped: make(chan struct{})}
	application, err := c.dialLeader(id)
	if err != nil {
		return l, err
	}
	l.start(application, func() {
		request := func() error { return l.write(ctx, application, requestTimeout, "" /* machine */) }
		l.repeat(pause, request)
	})
	for _, m := range c.databaseMachines() {
		for _, request := range []func(Client, time.Duration) error{
			func(c Client, timeout time.Duration) error { return l.write(ctx, c, timeout, m.Name) },
			func(c Client, timeout time.Duration) error { return l.read(ctx, c, timeout) },
		} {
			busy, err := c.cfg.Dial(m.Machine, id)
			if err != nil {
				return l, err
			}
			l.start(busy, func() {
				l.repeat(refusedPauses*pause, func() error { return request(busy, requestTimeout) })
			})
			idle, err := c.cfg.Dial(m.Machine, id)
			if err != nil {
				return l, err
			}
			l.start(idle, func() {
				_ = request(idle, requestTimeout) // opens the connection
				select {
				case <-l.wake:
					_ = request(idle, slowTimeout) // the history has the outcome
				case <-l.stopped:
				}
			})
		}
	}
	return l, nil
}

func (l *load) start(client Client, run func()) {
	l.clients.Go(func() {
		run()
		_ = client.Close() // no request is in progress
	})
}

func (l *load) repeat(pauseAfterError time.Duration, request func() error) {
	for {
		pause := l.pause
		if request() != nil {
			pause = pauseAfterError
		}
		select {
		case <-l.stopped:
			return
		case <-time.After(pause):
		}
	}
}

func (l *load) write(ctx context.Context, client Client, timeout time.Duration, machine string) error {
	l.writing.RLock()
	defer l.writing.RUnlock()
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	w := write{number: l.numbers.Add(1), began: l.now(), machine: machine}
	var err error
	w.confirmed, err = client.Write(ctx, w.number)
	w.ended = l.now()
	return l.record(err, func(h *history) { h.writes = append(h.writes, w) })
}

// read reads the latest acknowledged writes, and all that follow them.
func (l *load) read(ctx context.Context, client Client, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	r := read{from: l.numbers.Load() + 1, to: math.MaxInt32}
	l.mu.Lock()
	for _, w := range l.history.writes[max(0, len(l.history.writes)-readWindow):] {
		r.from = min(r.from, w.number)
	}
	l.mu.Unlock()
	r.began = l.now()
	var err error
	r.numbers, err = client.Read(ctx, r.from, r.to)
	r.ended = l.now()
	return l.record(err, func(h *history) { h.reads = append(h.reads, r) })
}

// record adds a request to the history, unless it has failed. It returns the error.
func (l *load) record(err error, add func(*history)) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err == nil {
		add(&l.history)
	} else if errors.Is(err, ErrInconsistent) && l.history.inconsistent == nil {
		l.history.inconsistent = err
	}
	return err
}

// hasWrittenSince reports whether the application has made a write that began after a time. If the database confirms
// writes, only a confirmed one counts, because a leader that is cut off may still acknowledge the others.
func (l *load) hasWrittenSince(t time.Duration) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	confirms := slices.ContainsFunc(l.history.writes, func(w write) bool { return w.confirmed })
	return slices.ContainsFunc(l.history.writes, func(w write) bool {
		return w.isOfApplication() && w.began >= t && w.confirmed == confirms
	})
}

// hasWrittenElsewhere reports whether a machine other than the given ones has acknowledged a write that began after a
// time.
func (l *load) hasWrittenElsewhere(t time.Duration, except []*machine) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.ContainsFunc(l.history.writes, func(w write) bool {
		isExcepted := slices.ContainsFunc(except, func(m *machine) bool { return m.Name == w.machine })
		return !w.isOfApplication() && !isExcepted && w.began >= t
	})
}

// stop waits for the requests in progress, and returns the history of a fault that began at start.
func (l *load) stop(start time.Duration) history {
	end := l.now()
	close(l.stopped)
	l.clients.Wait()
	l.history.start, l.history.end = start, end
	return l.history
}
