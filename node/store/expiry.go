package store

import (
	"slices"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup"
)

// All ranges share the log segments (tails.go). When the log has grown too long, its oldest segment expires, and each
// worker has to remove the entries of its ranges from that segment. The worker first asks its loop to truncate those
// entries. It then moves the entries that are still needed to the engine, a few in each pass. The last worker to finish
// releases the segment.

// expiry is a worker's progress with an expired segment.
type expiry struct {
	segment uint64
	ranges  []base.RangeID // the ranges that may still have entries in the segment
	running bool
}

// expireSegment does the next step for the expired segment, if there is one.
func (w *worker) expireSegment() error {
	x := &w.expiry
	if !x.running {
		if n := w.store.log.ExpiredSegment(); n > x.segment {
			*x = expiry{segment: n, ranges: w.truncateSegment(n), running: true}
			w.store.wakeWorkers()
		}
		return nil
	}
	if err := w.moveEntries(x); err != nil {
		return err
	}
	x.running = len(x.ranges) > 0
	if assert.Expensive {
		assert.Debug(x.running || !w.tails.usesSegment(x.segment),
			"a segment is released while a log has entries in it")
	}
	if x.running {
		w.mailbox.wake()
	} else if w.store.segmentsEmptied.Add(1)%int64(len(w.store.workers)) == 0 {
		w.store.exec.run(w.store.releaseSegment)
	}
	return nil
}

// truncateSegment asks the loop to truncate the entries in segment n, and returns the ranges that have entries there.
func (w *worker) truncateSegment(n uint64) (ids []base.RangeID) {
	for id, t := range w.tails.byRange {
		assert.Debug(t.records[0].ref.At.Segment() >= n, "a log has entries in a released segment")
		if t.records[0].ref.At.Segment() == n {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	w.mailbox.put(func(ev *raftgroup.Events) {
		for _, id := range ids {
			ev.Admin = append(ev.Admin, raftgroup.Admin{Range: id, Truncate: w.tails.byRange[id].lastIndexUpTo(n)})
		}
	})
	return ids
}

// lastIndexUpTo returns the index of the last entry in the segments up to n, or 0.
func (t *tail) lastIndexUpTo(n uint64) (index uint64) {
	for i := 0; i < len(t.records) && t.records[i].ref.At.Segment() <= n; i++ {
		index = t.records[i].lastIndex
	}
	return index
}

// moveEntries moves some entries from the expired segment to the engine. They need no sync, because the segment is not
// released until the engine has made them durable.
func (w *worker) moveEntries(x *expiry) error {
	b := w.store.eng.NewBatch()
	defer b.Close()
	for len(x.ranges) > 0 && b.Len() < moveBytes {
		id := x.ranges[0]
		t := w.tails.byRange[id]
		if t == nil || t.records[0].ref.At.Segment() > x.segment {
			x.ranges = x.ranges[1:]
			continue
		}
		entries, err := w.tails.read(id, t.first)
		if err == nil {
			err = w.appender.writeEntries(b, id, entries)
		}
		if err != nil {
			return err
		}
		assert.That(entries[len(entries)-1].GetIndex() >= t.records[0].lastIndex,
			"entries are dropped from a segment without a copy in the engine")
		w.tails.dropUpTo(id, t.records[0].lastIndex)
	}
	if b.Empty() {
		return nil
	}
	return b.CommitNoSync()
}

func (s *Store) releaseSegment() {
	if err := s.log.ReleaseOldest(); err != nil {
		s.fatal(err)
	} else if s.log.ExpiredSegment() != 0 {
		s.wakeWorkers()
	}
}

func (s *Store) wakeWorkers() {
	for _, w := range s.workers {
		w.mailbox.wake()
	}
}
