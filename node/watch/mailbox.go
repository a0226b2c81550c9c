package watch

import (
	"sync"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/watchhub"
)

// mailbox collects the input of the loop. It never blocks a replica that applies entries. Consecutive reports of a
// range's applied events are merged, so that the hub handles many writes at once. If the loop is so far behind that the
// mailbox exceeds its limit, events are dropped: the hub sees a gap, and reads them from the store.
type mailbox struct {
	mu            sync.Mutex
	room          sync.Cond
	mail          mail
	spare         mail
	bytes         int  // size of the queued events
	requests      int  // number of queued client requests
	wakeupsHeld   bool // the loop is running or pausing, so applied changes and sent bytes do not wake it
	wakeupPending bool // applied changes or sent bytes have arrived since the last take
	closed        bool

	signal chan struct{} // capacity 1: there is mail
}

// mail is the input between two steps.
type mail struct {
	items []item
	last  map[base.RangeID]int // index of a range's last Applied in items, unless its replica was removed since
	sent  map[watchhub.StreamID]int
}

// item is one input. One of the two fields is set.
type item struct {
	applied *watchhub.Applied
	do      func(*watchhub.Hub)
}

func newMail() mail {
	return mail{last: make(map[base.RangeID]int), sent: make(map[watchhub.StreamID]int)}
}

func newMailbox() *mailbox {
	m := &mailbox{mail: newMail(), spare: newMail(), signal: make(chan struct{}, 1)}
	m.room.L = &m.mu
	return m
}

// addApplied adds a report of a range's replica. The mailbox then owns the report and its events.
func (m *mailbox) addApplied(a *watchhub.Applied) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return
	}
	assert.Debug(a.From <= a.Next, "a report of a replica ends before it starts")
	size := 0
	for _, e := range a.Events {
		size += watchhub.WatchEventBytes + len(e.Key) + len(e.Wire) + len(e.WithPrev)
	}
	m.wakeUnlessHeld()
	i, hasPrevious := m.mail.last[a.Range]
	assert.Debug(!hasPrevious || m.mail.items[i].applied.Range == a.Range,
		"the previous report of a range belongs to another range")
	if m.bytes+size > watchMailboxBytes && size > 0 {
		a.From, a.Events, size = a.Next, nil, 0
		if hasPrevious {
			// Replace the range's previous report. Its events precede the gap, and can be read from the store too.
			m.mail.items[i].applied = a
			return
		}
	}
	m.bytes += size
	assert.Debug(m.bytes <= watchMailboxBytes, "the queued events exceed their limit")
	if hasPrevious && canMerge(m.mail.items[i].applied, a) {
		old := m.mail.items[i].applied
		old.Events, old.Next, old.Compacted = append(old.Events, a.Events...), a.Next, a.Compacted
		return
	}
	m.mail.last[a.Range] = len(m.mail.items)
	m.mail.items = append(m.mail.items, item{applied: a})
}

// canMerge reports whether two reports of a range can be merged.
func canMerge(old, a *watchhub.Applied) bool {
	return a.From == old.Next && a.Prev == old.Prev &&
		desc.Generation(a.Descriptor) == desc.Generation(old.Descriptor) &&
		desc.SameSpan(a.Descriptor, old.Descriptor)
}

// replicaRemoved adds the removal of a range's replica.
func (m *mailbox) replicaRemoved(id base.RangeID) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return
	}
	delete(m.mail.last, id)
	m.mail.items = append(m.mail.items, item{do: func(h *watchhub.Hub) { h.OnReplicaRemoved(id) }})
	m.wake()
}

// waitForRoom waits while too many client requests are pending. It returns false if the mailbox is closed.
func (m *mailbox) waitForRoom() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	for m.requests >= maxMailboxRequests && !m.closed {
		m.room.Wait()
	}
	return !m.closed
}

// do makes the loop call f. It returns false if the mailbox is closed.
func (m *mailbox) do(f func(*watchhub.Hub)) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return false
	}
	m.requests++
	m.mail.items = append(m.mail.items, item{do: f})
	m.wake()
	return true
}

// addSent adds to the bytes that were sent on a stream. Small amounts do not wake the loop: they are far below what
// makes a stream full.
func (m *mailbox) addSent(id watchhub.StreamID, bytes int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.closed {
		return
	}
	m.mail.sent[id] += bytes
	if m.mail.sent[id] >= WatchSentBytes {
		m.wakeUnlessHeld()
	}
}

// wakeUnlessHeld signals input that is not urgent. If the loop is running or pausing, the signal is deferred until
// resumeWakeups.
func (m *mailbox) wakeUnlessHeld() {
	m.wakeupPending = true
	if !m.wakeupsHeld {
		m.wake()
	}
}

func (m *mailbox) wake() {
	select {
	case m.signal <- struct{}{}:
	default:
	}
}

// take returns the mail, which belongs to the loop until the next take. Until the loop calls resumeWakeups, applied
// changes and sent bytes do not wake it.
func (m *mailbox) take() mail {
	m.mu.Lock()
	defer m.mu.Unlock()
	taken := m.mail
	assert.Debug(len(taken.last) <= len(taken.items), "the mailbox refers to reports that were taken before")
	select {
	case <-m.signal: // consume the signal for the mail that is taken now
	default:
	}
	m.spare.items = base.Emptied(m.spare.items)
	clear(m.spare.last)
	clear(m.spare.sent)
	m.mail, m.spare, m.bytes, m.requests, m.wakeupsHeld, m.wakeupPending = m.spare, taken, 0, 0, true, false
	m.room.Broadcast()
	return taken
}

// resumeWakeups lets all input wake the loop again. Input that has arrived meanwhile wakes it at once.
func (m *mailbox) resumeWakeups() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.wakeupsHeld = false
	if m.wakeupPending {
		m.wake()
	}
}

// close rejects further input.
func (m *mailbox) close() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.closed = true
	m.room.Broadcast()
}
