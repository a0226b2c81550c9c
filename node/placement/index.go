package placement

import (
	"sync"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/store"
)

// index tracks the ranges listed in an index range, using the local replica. It reads all entries once, page by page,
// and then follows the changes. Changes that arrive during the read are applied after it; those that are older than the
// entry that was read have no effect.
type index struct {
	id        base.RangeID
	keys      map[string]base.RangeID // the range of each entry
	entriesOf map[base.RangeID]int    // number of entries per range, which may briefly be 2 after a split

	mu       sync.Mutex
	changes  []apply.IndexChange
	stale    bool // all entries must be read again
	onChange func()
}

func newIndex(id base.RangeID, onChange func()) *index {
	return &index{
		id:        id,
		stale:     true,
		onChange:  onChange,
		keys:      make(map[string]base.RangeID),
		entriesOf: make(map[base.RangeID]int),
	}
}

// enqueue queues changes for the next update. It does not block.
func (x *index) enqueue(changes []apply.IndexChange) {
	x.mu.Lock()
	for _, c := range changes {
		if c.Key == nil || len(x.changes) >= queuedIndexChanges {
			x.changes, x.stale = nil, true
			break
		}
		x.changes = append(x.changes, c)
	}
	x.mu.Unlock()
	x.onChange()
}

// invalidate makes the next update read all entries again, because the span of the index range has changed.
func (x *index) invalidate() { x.enqueue([]apply.IndexChange{{}}) }

func (x *index) take() (changes []apply.IndexChange, stale bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	changes, stale = x.changes, x.stale
	x.changes, x.stale = nil, false
	return changes, stale
}

// descriptorSink receives the changes. scheduler.Scheduler implements it.
type descriptorSink interface {
	Update(*metapb.RangeDescriptor)
	Forget(base.RangeID)
}

// replicaReader reads local replicas. store.Store implements it.
type replicaReader interface {
	View(base.RangeID) *apply.View
	Read(base.RangeID, proto.Message, proto.Message) error
}

// update passes everything that changed since the previous call to the scheduler.
func (x *index) update(s replicaReader, sink descriptorSink) error {
	changes, stale := x.take()
	if stale {
		if err := x.read(s, sink); err != nil {
			x.mu.Lock()
			x.stale = true // do not call onChange, because the caller decides when to try again
			x.mu.Unlock()
			return err
		}
		return nil // older changes are included, and newer ones are queued for the next call
	}
	for _, c := range changes {
		x.applyEntry(sink, string(c.Key), c.Descriptor)
	}
	return nil
}

// applyEntry applies one entry of the index. d is nil if it was deleted.
func (x *index) applyEntry(sink descriptorSink, key string, d *metapb.RangeDescriptor) {
	id, before := base.RangeID(d.GetRangeId()), x.keys[key]
	if d != nil {
		x.keys[key] = id
		x.entriesOf[id]++
		sink.Update(d)
	} else {
		delete(x.keys, key)
	}
	if before == 0 {
		return
	}
	assert.Debug(x.entriesOf[before] > 0, "an entry of the index was not counted for its range")
	x.entriesOf[before]--
	if x.entriesOf[before] == 0 {
		delete(x.entriesOf, before)
		sink.Forget(before)
	}
}

// read reads all entries and removes those that no longer exist.
func (x *index) read(s replicaReader, sink descriptorSink) error {
	view := s.View(x.id)
	if view == nil {
		return &base.RangeMoved{Range: x.id}
	}
	start, end := view.Descriptor.Start, view.Descriptor.End
	if len(start) == 0 {
		start = []byte{0}
	}
	if len(end) == 0 {
		end = []byte{0} // as in etcd, this means no upper bound
	}
	seen := make(map[string]struct{}, len(x.keys))
	for {
		raw, err := proto.Marshal(&pb.RangeRequest{Key: start, RangeEnd: end})
		if err != nil {
			return err
		}
		page := &pb.RangeResponse{}
		req := &kvpb.PageRequest{Range: raw, MostBytes: uint64(store.PageBytes)}
		if err := s.Read(x.id, req, page); err != nil {
			return err
		}
		for _, kv := range page.Kvs {
			d, err := desc.Decode(kv.Value)
			if err != nil {
				return &base.Corruption{Where: "entry of the range index " + x.id.String(), Cause: err}
			}
			seen[string(kv.Key)] = struct{}{}
			x.applyEntry(sink, string(kv.Key), d)
		}
		if !page.More || len(page.Kvs) == 0 {
			break
		}
		start = append(page.Kvs[len(page.Kvs)-1].Key, 0)
	}
	for key := range x.keys {
		if _, ok := seen[key]; !ok {
			x.applyEntry(sink, key, nil)
		}
	}
	assert.Debug(len(x.keys) == len(seen), "the scheduler keeps entries that the index does not have")
	return nil
}
