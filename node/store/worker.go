package store

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup"
)

// worker drives one raftgroup.Loop. Each pass takes the queued events, steps the loop once, and carries out the
// effects. It never waits for a sync, except to install a snapshot, or to discard entries that are still being written.
type worker struct {
	store   *Store
	loop    *raftgroup.Loop
	mailbox *mailbox

	tails  *Tails
	expiry expiry
	// engineSync waits until the last batch that needed a sync is durable. It may be called any number of times, from
	// any goroutine.
	engineSync func() error

	appender appender
	syncer   *syncer
	applier  *applier
	frames   frameBuilder

	passes   atomic.Uint64
	progress progress

	leaders      atomic.Int64 // number of leaders in this loop
	awakeLeaders atomic.Int64 // number of those leaders that are not quiescent
}

// run is the worker's goroutine.
func (w *worker) run() {
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-w.mailbox.signal:
		case <-timer.C:
		}
		if w.store.waiters.len() > 1 { // a lone request has nothing to wait for
			w.mailbox.gatherRequests()
		}
		if w.mailbox.isClosed() {
			return
		}
		w.progress.begin()
		wake, err := w.pass(nil /* inspect */)
		w.progress.end()
		if err != nil {
			w.store.fatal(err)
			return
		}
		if wake == base.Never {
			timer.Stop()
		} else {
			timer.Reset(max(0, wake.Sub(w.store.Now())))
		}
	}
}

// pass steps the loop with the queued events and carries out the effects. inspect, if set, sees the effects first. pass
// returns the time of the next pass if no event arrives earlier.
func (w *worker) pass(inspect func(*raftgroup.Effects)) (wake base.Instant, err error) {
	ev, calls := w.mailbox.take()
	eff, err := w.loop.Step(w.store.Now(), ev)
	if err != nil {
		return 0, err
	}
	w.passes.Add(1)
	if inspect != nil {
		inspect(eff)
	}
	assert.Debug((eff.Seq != 0) == (len(eff.Appends) > 0), "appends lack a batch, or a batch lacks appends")
	w.leaders.Store(int64(eff.Leaders))
	if idle := w.awakeLeaders.Swap(int64(eff.AwakeLeaders)) == 0; idle && eff.AwakeLeaders > 0 {
		w.store.supports.signal()
	}
	if err := w.carryOut(eff); err != nil {
		return 0, err
	}
	for _, f := range calls {
		f(w.loop)
	}
	return eff.Wake, w.expireSegment()
}

// carryOut carries out the effects of a step. Lease changes come first, so that readers stop using an ended lease
// before any message leaves. Messages are sent before the local write, so that the followers sync in parallel with it.
func (w *worker) carryOut(eff *raftgroup.Effects) error {
	for _, c := range eff.Commits {
		if r := w.store.replica(c.Range); r != nil {
			assert.Debug(c.Index >= r.committed.Load(), "readers see the commit index go back")
			r.committed.Store(c.Index)
		}
	}
	w.store.supports.publishLeases(eff.Leases...)
	if eff.LeaseRegained {
		w.store.notifySupportGained()
	}
	if len(eff.Messages) > 0 {
		w.frames.send(w.store, eff.Messages)
	}
	if eff.Seq != 0 {
		if err := w.append(eff.Seq, eff.Appends); err != nil {
			return err
		}
	}
	if len(eff.Applies) > 0 {
		w.applier.put(eff.Applies)
	}
	if len(eff.ReadsReady) > 0 {
		w.store.waiters.resolveReads(eff.ReadsReady)
	}
	for i := range eff.BarriersReady {
		w.onBarrierReady(&eff.BarriersReady[i])
	}
	for _, f := range eff.Failed {
		if f.ID.Node == w.store.node {
			w.store.waiters.resolve(f.ID.Seq, nil, f.Err)
		}
	}
	for i := range eff.SendSnapshot {
		w.store.exec.sendSnapshot(eff.SendSnapshot[i].Message)
	}
	for _, token := range eff.DropStaged {
		w.store.snapshots.drop(token)
	}
	for i := range eff.Changes {
		w.store.onStateChange(&eff.Changes[i])
	}
	for _, id := range eff.Hibernated {
		w.store.hibernate(id)
	}
	return nil
}

// append writes the appends of a pass: Raft state to the engine, and entries to the log. The syncer waits until both
// are durable. To keep the order, the appends that precede a snapshot are written before the snapshot is installed.
func (w *worker) append(seq uint64, appends []raftgroup.Append) error {
	from := 0
	var waits []func() error
	for i := range appends {
		if appends[i].Snapshot == nil && appends[i].Destroy == 0 {
			continue
		}
		// The applier may still hold entries of this range, which come before the snapshot or the destruction.
		w.store.exec.drainApplier(w.applier)
		if appends[i].Destroy != 0 {
			w.dropAppliedEvents(appends[i].Range)
			continue
		}
		if err := w.write(appends[from:i], &waits); err != nil {
			return err
		}
		if err := w.store.snapshots.install(&appends[i]); err != nil {
			return err
		}
		w.appender.onSnapshotInstalled(&appends[i])
		from = i + 1
	}
	began := w.store.Now()
	if err := w.write(appends[from:], &waits); err != nil {
		return err
	}
	w.syncer.put(pendingSync{seq: seq, wait: inSequence(waits), began: began})
	return nil
}

// inSequence returns a function that calls all of fs, or nil if there are none.
func inSequence(fs []func() error) func() error {
	if len(fs) == 0 {
		return nil
	}
	return func() (err error) {
		for _, f := range fs {
			err = cmp.Or(err, f())
		}
		return err
	}
}

// dropAppliedEvents drops the queued Applied events of a replica that is being destroyed. Their indexes would be wrong
// for a new replica of the range.
func (w *worker) dropAppliedEvents(id base.RangeID) {
	w.mailbox.put(func(ev *raftgroup.Events) {
		ev.Applied = slices.DeleteFunc(ev.Applied, func(a raftgroup.Applied) bool { return a.Range == id })
	})
}

// write commits the Raft state of the appends in one batch, and appends their entries to the log. For each write that
// must be synced, it extends *waits by a function that blocks until the write is durable.
func (w *worker) write(appends []raftgroup.Append, waits *[]func() error) error {
	if slices.ContainsFunc(appends, func(a raftgroup.Append) bool { return a.ReplicaID != 0 || a.Destroy != 0 }) {
		w.store.lifecycleMu.Lock()
		defer w.store.lifecycleMu.Unlock()
		for i := range appends {
			if appends[i].Destroy != 0 {
				// This must happen under the lock, or a split could publish the replica again before its data is
				// deleted.
				w.store.unpublishReplica(appends[i].Range)
			}
		}
	}
	b := w.store.eng.NewBatch()
	mustSync, err := w.appender.write(b, appends)
	var wait func() error
	switch {
	case err != nil:
	case mustSync:
		wait, err = b.CommitSync()
	case !b.Empty():
		err = b.CommitNoSync()
	}
	if wait == nil {
		b.Close()
	} else {
		w.engineSync = sync.OnceValue(wait)
		*waits = append(*waits, w.engineSync)
	}
	if err != nil {
		return err
	}
	end, err := w.appender.appendTails(appends, w.engineSync)
	if end != 0 {
		*waits = append(*waits, func() error { return w.store.log.Sync(end) })
	}
	return err
}

// frameBuilder groups the messages of a pass into frames, one for each node.
type frameBuilder struct {
	order  []base.NodeID
	frames map[base.NodeID][]byte
}

// send encodes and sends messages. The transport may drop them and then reports the node as unreachable.
func (f *frameBuilder) send(s *Store, ms []raftgroup.Message) {
	if f.frames == nil {
		f.frames = make(map[base.NodeID][]byte)
	}
	for i := range ms {
		m := &ms[i]
		frame, ok := f.frames[m.ToNode]
		if !ok {
			f.order = append(f.order, m.ToNode)
			frame = make([]byte, 0, estimateFrame(ms[i:], m.ToNode))
		}
		earlier := len(frame)
		frame, err := appendRaftMessage(frame, m)
		if err != nil {
			s.fatal(err)
			return
		}
		// A frame is a sequence of messages, so it can be cut between any two.
		if earlier > 0 && len(frame) > base.MaxFrameBytes/2 {
			s.sendFrame(m.ToNode, frame[:earlier:earlier])
			frame = frame[earlier:]
		}
		f.frames[m.ToNode] = frame
	}
	for _, to := range f.order {
		s.sendFrame(to, f.frames[to])
	}
	f.order = f.order[:0]
	clear(f.frames)
}

// estimateFrame returns about the size of the first frame to a node, so that its buffer rarely has to grow.
func estimateFrame(ms []raftgroup.Message, to base.NodeID) (size int) {
	const messageOverhead, entryOverhead = 40, 16
	for i := range ms {
		if ms[i].ToNode == to {
			size += messageOverhead
			for _, e := range ms[i].Raft.GetEntries() {
				size += entryOverhead + len(e.GetData())
			}
		}
	}
	return min(size, base.MaxFrameBytes/2)
}
