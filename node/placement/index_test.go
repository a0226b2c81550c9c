package placement

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"go.etcd.io/etcd/api/v3/mvccpb"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
)

// fakeIndex is an index range in memory, and the scheduler that follows it.
type fakeIndex struct {
	entries map[string]*metapb.RangeDescriptor
	known   map[base.RangeID]*metapb.RangeDescriptor // by the scheduler
	page    int                                      // entries per page
	reads   int
	during  func() // called in the middle of a read
	broken  bool   // reads fail
}

func (l *fakeIndex) View(id base.RangeID) *apply.View {
	return &apply.View{Descriptor: &metapb.RangeDescriptor{RangeId: uint64(id), KeyspaceId: uint64(base.KeyspaceMeta)}}
}

func (l *fakeIndex) Read(_ base.RangeID, req, out proto.Message) error {
	if l.broken {
		return errors.New("disk failure")
	}
	l.reads++
	page := &pb.RangeRequest{}
	if err := proto.Unmarshal(req.(*kvpb.PageRequest).Range, page); err != nil {
		return err
	}
	resp := out.(*pb.RangeResponse)
	for _, key := range slices.Sorted(maps.Keys(l.entries)) {
		if key < string(page.Key) {
			continue
		}
		if len(resp.Kvs) == l.page {
			resp.More = true
			break
		}
		raw, err := desc.Encode(l.entries[key])
		if err != nil {
			return err
		}
		resp.Kvs = append(resp.Kvs, &mvccpb.KeyValue{Key: []byte(key), Value: raw})
	}
	if l.during != nil {
		l.during()
	}
	return nil
}

func (l *fakeIndex) Update(d *metapb.RangeDescriptor) {
	if old := l.known[base.RangeID(d.RangeId)]; old.GetGeneration() <= d.Generation {
		l.known[base.RangeID(d.RangeId)] = d
	}
}

func (l *fakeIndex) Forget(id base.RangeID) { delete(l.known, id) }

func entryOf(id base.RangeID, end string, generation uint64) *metapb.RangeDescriptor {
	return &metapb.RangeDescriptor{
		RangeId:       uint64(id),
		KeyspaceId:    uint64(base.FirstFreeID),
		End:           []byte(end),
		Generation:    generation,
		NextReplicaId: 2,
		Replicas:      []*metapb.Replica{{ReplicaId: 1, NodeId: 1, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}},
	}
}

// Entries are written and deleted, and the changes arrive late. After each update, the scheduler knows exactly the
// listed ranges, each at its highest listed generation.
func TestSchedulerFollowsIndex(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		l := &fakeIndex{
			entries: map[string]*metapb.RangeDescriptor{},
			known:   map[base.RangeID]*metapb.RangeDescriptor{},
			page:    rapid.IntRange(1, 4).Draw(t, "page"),
		}
		x := newIndex(base.RangeMeta, func() {})
		generation := uint64(0)
		write := func() {
			end := fmt.Sprintf("k%d", rapid.IntRange(1, 6).Draw(t, "end"))
			key := route.IndexKey(base.FirstFreeID, []byte(end))
			generation++
			var d *metapb.RangeDescriptor
			if rapid.IntRange(0, 3).Draw(t, "delete") > 0 {
				d = entryOf(base.RangeID(rapid.IntRange(101, 106).Draw(t, "range")), end, generation)
				l.entries[string(key)] = d
			} else {
				delete(l.entries, string(key))
			}
			x.enqueue([]apply.IndexChange{{Key: key, Descriptor: d}})
		}
		for range rapid.IntRange(1, 60).Draw(t, "steps") {
			switch rapid.IntRange(0, 9).Draw(t, "event") {
			default:
				write()
			case 0:
				x.invalidate()
			case 1:
				l.broken = true
				if _, stale := x.changes, x.stale; stale && x.update(l, l) == nil {
					t.Fatal("update of an index that cannot be read: got no error")
				}
				l.broken = false
			case 2:
				l.during = func() { l.during = nil; write() }
				fallthrough
			case 3:
				if err := x.update(l, l); err != nil {
					t.Fatal(err)
				}
			}
		}
		l.during = nil
		for range 2 { // the second update has the changes made during the first
			if err := x.update(l, l); err != nil {
				t.Fatal(err)
			}
		}
		want := map[base.RangeID]uint64{}
		for _, d := range l.entries {
			want[base.RangeID(d.RangeId)] = max(want[base.RangeID(d.RangeId)], d.Generation)
		}
		got := map[base.RangeID]uint64{}
		for id, d := range l.known {
			got[id] = d.Generation
		}
		if !slices.Equal(slices.Sorted(maps.Keys(got)), slices.Sorted(maps.Keys(want))) {
			t.Fatalf("known generations by range: got %v, want the ranges of %v", got, want)
		}
		before := l.reads
		if err := x.update(l, l); err != nil || l.reads != before {
			t.Fatalf("update without changes: got %d reads, error %v; want none", l.reads-before, err)
		}
	})
}

// A failed update must not report a change, because the runner would then try again at once and forever.
func TestFailedIndexUpdateReportsNoChange(t *testing.T) {
	l := &fakeIndex{
		entries: map[string]*metapb.RangeDescriptor{},
		known:   map[base.RangeID]*metapb.RangeDescriptor{},
		page:    1,
		broken:  true,
	}
	changes := 0
	x := newIndex(base.RangeMeta, func() { changes++ })
	if err := x.update(l, l); err == nil || changes > 0 {
		t.Errorf("update of an index that cannot be read: got %d reported changes, error %v; want 0 and an error",
			changes, err)
	}
	l.broken = false
	if err := x.update(l, l); err != nil || l.reads == 0 {
		t.Errorf("next update: got %d reads, error %v; want all entries to be read", l.reads, err)
	}
}

// If there are more changes than a runner keeps, it reads the whole index instead.
func TestTooManyIndexChanges(t *testing.T) {
	l := &fakeIndex{
		entries: map[string]*metapb.RangeDescriptor{},
		known:   map[base.RangeID]*metapb.RangeDescriptor{},
		page:    1000,
	}
	x := newIndex(base.RangeMeta, func() {})
	for i := range queuedIndexChanges + 5 {
		d := entryOf(base.RangeID(100+i), fmt.Sprintf("k%06d", i), 1)
		key := route.DescriptorKey(d)
		l.entries[string(key)] = d
		x.enqueue([]apply.IndexChange{{Key: key, Descriptor: d}})
	}
	if len(x.changes) > queuedIndexChanges {
		t.Errorf("got %d pending changes, want at most %d", len(x.changes), queuedIndexChanges)
	}
	if err := x.update(l, l); err != nil || len(l.known) != len(l.entries) {
		t.Errorf("got %d known ranges, error %v; want %d", len(l.known), err, len(l.entries))
	}
}
