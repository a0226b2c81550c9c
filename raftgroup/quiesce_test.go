package raftgroup

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/internal/base"
)

// These tests check how few messages a range in use needs, and how soon it repeats lost ones. In all of them, n1 to n3
// support each other, and one of them leads with a lease.

// TestActiveRangeSendsNoHeartbeats: a put needs an entry, a response and a commit notification for each follower,
// and no heartbeat if the next put follows within two ticks. Each replica writes once.
func TestActiveRangeSendsNoHeartbeats(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	w.propose(l, leaseRange, "first", nil)
	w.run(TickInterval)
	w.trace.Reset()
	for range 20 {
		w.propose(l, leaseRange, "x", nil)
		w.run(3 * TickInterval / 2)
	}
	trace := w.trace.String()
	if n := strings.Count(trace, "MsgHeartbeat"); n != 0 {
		t.Errorf("got %d heartbeats or responses, want none:\n%s", n, trace)
	}
	for what, want := range map[string]int{"MsgAppResp": 40, "MsgApp ": 80, "appends": 60} {
		if n := strings.Count(trace, what); n != want {
			t.Errorf("%q: got %d for 20 puts, want %d:\n%s", what, n, want, trace)
		}
	}
	w.mustLead(t, l)
}

// TestLostMessagesAreRepeated: lost messages are repeated: entries and responses within two ticks, because the
// follower visibly lags, and commit notifications before the range quiesces.
func TestLostMessagesAreRepeated(t *testing.T) {
	for _, c := range []struct {
		name   string
		lost   func(*raftpb.Message) bool
		within time.Duration
	}{
		{"entry", func(m *raftpb.Message) bool { return m.GetType() == raftpb.MsgApp && len(m.GetEntries()) > 0 },
			2 * TickInterval},
		{"answer", func(m *raftpb.Message) bool { return m.GetType() == raftpb.MsgAppResp }, 2 * TickInterval},
		{"commit", func(m *raftpb.Message) bool { return m.GetType() == raftpb.MsgApp && len(m.GetEntries()) == 0 },
			quiesceAfterTicks * TickInterval},
	} {
		t.Run(c.name, func(t *testing.T) {
			w := newLeaseWorld(t, nil)
			l := w.leader(leaseRange)
			f := w.others(l)[0]
			w.run(7 * TickInterval / 2) // the range quiesces
			w.trace.Reset()
			w.propose(l, leaseRange, "x", nil)
			lost := 0
			for w.settle() {
				for i := 0; i < len(w.wire); i++ {
					if m := &w.wire[i]; (m.ToNode == f.id || m.FromNode == f.id) && m.Raft != nil && c.lost(m.Raft) {
						w.wire = append(w.wire[:i], w.wire[i+1:]...)
						lost++
						i--
					}
				}
			}
			w.run(c.within)
			at, _ := f.loop.Status(leaseRange)
			of, _ := l.loop.Status(leaseRange)
			if lost == 0 || of.Applied != of.Last || at.Applied != of.Last {
				t.Errorf("message %d lost: n%d has applied %d, the leader has %d:\n%s",
					lost, f.id, at.Applied, of.Last, w.trace.String())
			}
			for _, p := range of.Progress {
				if p.Match != of.Last {
					t.Errorf("replica %d: got match %d, want %d:\n%s", p.Replica, p.Match, of.Last, w.trace.String())
				}
			}
			w.run(5 * TickInterval)
			if st, _ := l.loop.Status(leaseRange); !st.Quiescent {
				t.Errorf("the range is not quiescent:\n%s", w.trace.String())
			}
		})
	}
}

// TestLaggingFollowerCatchesUpUnderLoad: a leader that is constantly in use still brings lagging followers up to date.
func TestLaggingFollowerCatchesUpUnderLoad(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	f := w.others(l)[0]
	cut := [2]base.NodeID{l.id, f.id}
	w.cut[cut] = true
	for range 10 {
		w.propose(l, leaseRange, "x", nil)
		w.run(TickInterval)
	}
	delete(w.cut, cut)
	w.run(2 * TickInterval)
	if at, of := status(t, f), status(t, l); at.Applied != of.Last {
		t.Errorf("n%d has applied %d of %d:\n%s", f.id, at.Applied, of.Last, w.trace.String())
	}
}

func status(t *testing.T, n *testNode) Status {
	t.Helper()
	st, ok := n.loop.Status(leaseRange)
	if !ok {
		t.Fatalf("n%d has no replica", n.id)
	}
	return st
}

// TestCommitIndexAloneIsNotWritten: an increased commit index alone is not written, only a new term or vote, once each.
// After a restart, the commit index is at least the applied index, and the replica learns the rest.
func TestCommitIndexAloneIsNotWritten(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	before := map[base.NodeID]string{}
	for _, n := range w.sorted() {
		before[n.id] = n.disk.written[leaseRange].hard.String()
	}
	for range 5 {
		w.propose(l, leaseRange, "x", nil)
		w.run(TickInterval)
	}
	last := status(t, l).Last
	for _, n := range w.sorted() {
		if hard := n.disk.written[leaseRange].hard; hard.String() != before[n.id] ||
			hard.GetTerm() != status(t, l).Term || hard.GetCommit() >= last {
			t.Errorf("n%d: got %v on disk, want %s; its log is committed up to %d", n.id, hard, before[n.id], last)
		}
	}
	f := w.others(l)[0]
	w.crash(f)
	w.start(f)
	w.run(0)
	if st := status(t, f); st.Commit != st.Applied {
		t.Errorf("n%d starts with commit index %d, applied index %d", f.id, st.Commit, st.Applied)
	}
	w.propose(l, leaseRange, "y", nil)
	w.run(2 * TickInterval)
	if at, of := status(t, f), status(t, l); at.Applied != of.Last {
		t.Errorf("n%d has applied %d of %d:\n%s", f.id, at.Applied, of.Last, w.trace.String())
	}
}

// Reads through one follower keep a range active, but the leader has nothing to send to the others. It must still count
// them as in touch: a learner that is not in touch never becomes a voter, and a voter never the leader.
func TestReadsThroughOneFollowerKeepOthersInTouch(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	w.propose(l, leaseRange, "x", nil)
	for i := range 40 {
		w.readThrough(w.others(l)[0], i)
		for _, p := range status(t, l).Progress {
			if !p.Recent {
				t.Fatalf("after %d reads, n%d is not in touch with replica %d:\n%s",
					i+1, l.id, p.Replica, w.trace.String())
			}
		}
	}
}

// The same reads must not keep a follower from learning a commit index whose message was lost. Its own reads would wait
// for it.
func TestReadsThroughOneFollowerDoNotHideCommit(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	reader, f := w.others(l)[0], w.others(l)[1]
	w.propose(l, leaseRange, "x", nil)
	lost := 0
	for w.settle() {
		w.wire = slices.DeleteFunc(w.wire, func(m Message) bool {
			commit := m.ToNode == f.id && m.Raft != nil && m.Raft.GetType() == raftpb.MsgApp &&
				len(m.Raft.GetEntries()) == 0
			if commit {
				lost++
			}
			return commit
		})
	}
	for i := range 40 {
		w.readThrough(reader, i)
	}
	if got, want := status(t, f).Applied, status(t, l).Last; lost == 0 || got != want {
		t.Errorf("after %d lost messages and 3 s, n%d has applied %d, want %d:\n%s",
			lost, f.id, got, want, w.trace.String())
	}
}

// readThrough reads through a follower, and lets less time pass than a leader waits before it considers the range idle.
func (w *leaseWorld) readThrough(n *testNode, id int) {
	n.events.Reads = append(n.events.Reads, Read{Range: leaseRange, ID: ReadID(1000 + id)})
	w.run(3 * TickInterval / 4)
}

// If a round trip takes several ticks, because the link is slow or the nodes are overloaded, heartbeats are still in
// flight when the leader quiesces. Their answers must not start the next heartbeats. An overloaded node also answers in
// bursts, so the answers of two followers may never arrive within the same tick.
func TestRangeQuiescesDespiteLateAnswers(t *testing.T) {
	const step = 10 * time.Millisecond
	for _, c := range []struct{ delay, burstInterval time.Duration }{
		{50 * time.Millisecond, step},
		{150 * time.Millisecond, step},
		{250 * time.Millisecond, step},
		{700 * time.Millisecond, step},
		{step, 500 * time.Millisecond},
	} {
		t.Run(fmt.Sprintf("after %s, every %s", c.delay, c.burstInterval), func(t *testing.T) {
			w := newLeaseWorld(t, nil)
			w.failoverAfter = 1500 * time.Millisecond
			l := w.leader(leaseRange)
			w.propose(l, leaseRange, "x", nil)
			answers := map[time.Duration][]Message{} // by the time of their arrival
			var lastAnswer time.Duration
			for elapsed := step; elapsed < 20*time.Second; elapsed += step {
				w.now = w.now.Add(step)
				l.events.Messages = append(l.events.Messages, answers[elapsed]...)
				w.step(l)
				w.settle()
				for busy := true; busy; busy = w.settle() {
					w.wire = slices.DeleteFunc(w.wire, func(m Message) bool {
						if m.ToNode != l.id {
							return false
						}
						lastAnswer = (elapsed + c.delay).Truncate(c.burstInterval) + c.burstInterval
						if m.FromNode == w.others(l)[0].id {
							lastAnswer += (c.burstInterval / 2).Truncate(step)
						}
						answers[lastAnswer] = append(answers[lastAnswer], copyMessage(m))
						return true
					})
				}
			}
			if st := status(t, l); !st.Quiescent || st.Applied != st.Last || lastAnswer > 5*time.Second {
				t.Errorf("got the last answer %s after the write, want silence within 5s: %+v", lastAnswer, st)
			}
		})
	}
}

// The answer to a heartbeat from before a commit does not prove that the follower knows of the commit.
func TestOldAnswerDoesNotHideCommit(t *testing.T) {
	w := newLeaseWorld(t, nil)
	l := w.leader(leaseRange)
	f := w.others(l)[0]
	cut := [2]base.NodeID{l.id, f.id}
	var oldAnswer Message
	l.events.Supported = append(l.events.Supported, f.id) // causes a heartbeat
	for w.settle() {
		for _, m := range w.wire {
			if m.FromNode == f.id && m.Raft.GetType() == raftpb.MsgHeartbeatResp {
				oldAnswer = copyMessage(m)
			}
		}
	}
	w.propose(l, leaseRange, "x", nil)
	for w.settle() {
		w.cut[cut] = status(t, f).Last == status(t, l).Last
	}
	w.run(5 * TickInterval)
	if oldAnswer.Raft == nil || status(t, f).Commit == status(t, l).Commit {
		t.Fatalf("n%d has not answered, or has not missed the commit:\n%s", f.id, w.trace.String())
	}
	delete(w.cut, cut)
	l.events.Messages = append(l.events.Messages, oldAnswer)
	w.run(10 * TickInterval)
	if got, want := status(t, f).Applied, status(t, l).Last; got != want {
		t.Errorf("n%d has applied %d, want %d:\n%s", f.id, got, want, w.trace.String())
	}
}
