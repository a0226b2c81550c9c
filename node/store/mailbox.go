package store

import (
	"runtime"
	"sync"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup"
)

// mailbox collects events for one loop until its worker takes them all at once. Under load, passes become fewer and
// batches larger.
type mailbox struct {
	mu     sync.Mutex
	events *raftgroup.Events
	spare  *raftgroup.Events
	calls  []func(*raftgroup.Loop) // called by the worker between two steps
	bytes  int                     // size of the queued Raft messages and proposals
	closed bool

	signal chan struct{} // capacity 1; signals queued events

	nextYield time.Time // the earliest time at which gatherRequests yields; used only by the worker
}

func newMailbox() *mailbox {
	return &mailbox{events: &raftgroup.Events{}, spare: &raftgroup.Events{}, signal: make(chan struct{}, 1)}
}

// put calls add with the queued events and wakes the worker. It returns false if the loop has stopped.
func (m *mailbox) put(add func(*raftgroup.Events)) bool {
	m.mu.Lock()
	if m.closed {
		m.mu.Unlock()
		return false
	}
	add(m.events)
	m.mu.Unlock()
	m.wake()
	return true
}

// propose queues a proposal. It returns base.Throttled if the mailbox is full.
func (m *mailbox) propose(p raftgroup.Proposal) error {
	m.mu.Lock()
	if m.closed {
		m.mu.Unlock()
		return base.ErrStopped
	}
	if m.bytes > mailboxBytes {
		m.mu.Unlock()
		return &base.Throttled{What: "proposals", RetryAfter: base.ThrottleRetry}
	}
	m.bytes += len(p.Data)
	m.events.Proposals = append(m.events.Proposals, p)
	m.mu.Unlock()
	m.wake()
	return nil
}

// receive queues Raft messages, whose total size in bytes is given. It drops them if the mailbox is full, because Raft
// resends them.
func (m *mailbox) receive(ms []raftgroup.Message, size int) (taken bool) {
	m.mu.Lock()
	if m.closed || m.bytes > mailboxBytes {
		m.mu.Unlock()
		return false
	}
	m.bytes += size
	m.events.Messages = append(m.events.Messages, ms...)
	m.mu.Unlock()
	m.wake()
	return true
}

// call makes the worker call f between two steps. f must be fast. It returns false if the loop has stopped.
func (m *mailbox) call(f func(*raftgroup.Loop)) bool {
	m.mu.Lock()
	if m.closed {
		m.mu.Unlock()
		return false
	}
	m.calls = append(m.calls, f)
	m.mu.Unlock()
	m.wake()
	return true
}

func (m *mailbox) wake() {
	select {
	case m.signal <- struct{}{}:
	default:
	}
}

// gatherRequests yields the processor once if requests are queued, so that the handlers that are ready to run can add
// theirs. Go runs a goroutine that was just woken before all others. Without the yield, the first request of a burst
// would get a pass and Raft messages to itself, then the second, and so on. The worker must call take afterwards.
func (m *mailbox) gatherRequests() {
	queued, start := m.countRequests(), time.Now()
	if queued == 0 || start.Before(m.nextYield) {
		return
	}
	runtime.Gosched()
	m.nextYield = start.Add(yieldBackoff(time.Since(start), m.countRequests()-queued))
	select {
	case <-m.signal: // the coming pass takes these events too
	default:
	}
}

func (m *mailbox) countRequests() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.events.Proposals) + len(m.events.Reads)
}

// yieldBackoff returns for how long the worker does not yield again. If a yield took long and gathered few requests,
// other work has used the time, such as that of a database that embeds the node.
func yieldBackoff(took time.Duration, gathered int) time.Duration {
	if took < slowYield+time.Duration(gathered)*yieldPerRequest {
		return 0
	}
	return min(yieldBackoffFactor*took, maxYieldBackoff)
}

// take returns everything queued since the previous call. The events are valid until the next call.
func (m *mailbox) take() (*raftgroup.Events, []func(*raftgroup.Loop)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	ev, calls := m.events, m.calls
	reset(m.spare)
	m.events, m.spare, m.calls, m.bytes = m.spare, ev, nil, 0
	return ev, calls
}

// close rejects new events and wakes the worker, which then ends.
func (m *mailbox) close() {
	m.mu.Lock()
	m.closed = true
	m.mu.Unlock()
	m.wake()
}

func (m *mailbox) isClosed() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.closed
}

func reset(ev *raftgroup.Events) {
	ev.Messages, ev.Proposals, ev.Reads = base.Emptied(ev.Messages), base.Emptied(ev.Proposals), base.Emptied(ev.Reads)
	ev.Durable, ev.Applied, ev.Admin = base.Emptied(ev.Durable), base.Emptied(ev.Applied), base.Emptied(ev.Admin)
	ev.Promised, ev.Supported = base.Emptied(ev.Promised), base.Emptied(ev.Supported)
	ev.SupportLost = base.Emptied(ev.SupportLost)
	ev.Unreachable, ev.Barriers = base.Emptied(ev.Unreachable), base.Emptied(ev.Barriers)
}
