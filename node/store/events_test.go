package store

import (
	"bytes"
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/watchhub"
)

// eventChecker observes a store, and checks each report against the engine: the events of a range arrive once, in
// order, and are the stored ones. It counts the gaps in them.
type eventChecker struct {
	t       testing.TB
	store   *Store
	ranges  map[base.RangeID]*reported // subscribed ranges with a local replica
	events  int
	gaps    int
	removed []base.RangeID
	last    watchhub.Applied
}

// reported is what an eventChecker last got for a range.
type reported struct {
	next base.Revision
	prev bool
}

// checkEvents checks the events that s reports. It is called before s starts.
func checkEvents(t testing.TB, s *Store) *eventChecker {
	c := &eventChecker{t: t, store: s, ranges: map[base.RangeID]*reported{}}
	s.Observe(Observers{Events: c})
	return c
}

func (c *eventChecker) subscribe(id base.RangeID, prev bool) {
	c.store.Subscribe(watchhub.Subscription{Range: id, Events: true, Prev: prev})
}

func (c *eventChecker) OnReplicaRemoved(id base.RangeID) {
	if c.ranges[id] == nil {
		c.t.Errorf("removal of the replica of %s reported; nothing was reported before", id)
	}
	if v := c.store.View(id); v != nil {
		c.t.Errorf("removal of the replica of %s reported; it still has the view %v", id, v)
	}
	delete(c.ranges, id)
	c.removed = append(c.removed, id)
}

func (c *eventChecker) OnEvents(ap watchhub.Applied) {
	c.last = ap
	r := c.ranges[ap.Range]
	switch {
	case r == nil:
		r = &reported{next: ap.From}
		c.ranges[ap.Range] = r
		if ap.From != ap.Next || len(ap.Events) > 0 {
			c.t.Errorf("%s: first report is [%d, %d) with %d events, want an empty one",
				ap.Range, ap.From, ap.Next, len(ap.Events))
		}
	case ap.From < r.next:
		c.t.Errorf("%s: report starts at revision %d, want %d or later", ap.Range, ap.From, r.next)
	case ap.From > r.next:
		c.gaps++
	}
	v := c.store.View(ap.Range)
	if v == nil || v.Counters.Revision+1 != ap.Next || v.Counters.Compacted != ap.Compacted ||
		!desc.Equal(v.Descriptor, ap.Descriptor) {
		c.t.Errorf("%s: reported next revision %d, compacted %d, %v; the store has %v",
			ap.Range, ap.Next, ap.Compacted, ap.Descriptor, v)
		return
	}
	c.events += len(ap.Events)
	r.next, r.prev = ap.Next, ap.Prev
	if ap.From < ap.Compacted || ap.From == ap.Next {
		return
	}
	want := c.stored(ap.Range, ap.From, ap.Prev)
	if len(want) != len(ap.Events) {
		c.t.Errorf("%s: got %d events from revision %d on, want %d", ap.Range, len(ap.Events), ap.From, len(want))
		return
	}
	for i, ev := range ap.Events {
		encoded := func(e *watchhub.Event) []byte {
			if ap.Prev && ev.Revision > ap.Compacted {
				return e.Whole()
			}
			return e.Wire
		}
		if !bytes.Equal(encoded(ev), encoded(want[i])) || ev.Revision != want[i].Revision ||
			ev.Delete != want[i].Delete || !bytes.Equal(ev.Key, want[i].Key) {
			c.t.Errorf("%s: got event %x, want %x", ap.Range, ev.Whole(), want[i].Whole())
		}
	}
}

// stored reads all changes of a range from a revision on, in pages.
func (c *eventChecker) stored(id base.RangeID, from base.Revision, prev bool) (all []*watchhub.Event) {
	d := c.store.View(id).Descriptor
	req := &kvpb.ChangesRequest{
		KeyspaceId: d.KeyspaceId,
		Start:      d.Start,
		End:        d.End,
		From:       int64(from),
		MostBytes:  300,
		PrevKv:     prev,
	}
	for {
		resp, err := c.store.Changes(id, req)
		must(c.t, err)
		page, err := watchhub.DecodePage(resp)
		must(c.t, err)
		all = append(all, page.Events...)
		if resp.Next > resp.Revision {
			return all
		}
		if resp.Next <= req.From {
			c.t.Fatalf("%s: page from revision %d on ends at %d, want progress", id, req.From, resp.Next)
		}
		req.From = resp.Next
	}
}

func del(t *testing.T, key, end string) *kvpb.Command {
	return &kvpb.Command{
		Body: &kvpb.Command_DeleteRange{
			DeleteRange: body(t, &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)}),
		},
	}
}

// Splits, merges and compactions run between the writes. The eventChecker compares the events with the engine.
func TestEventsMatchStoredChanges(t *testing.T) {
	events := 0
	for seed := range uint64(30) {
		n := newSplitNode(t, func(engine.Writer) {})
		r := base.NewRand(seed)
		n.events.subscribe(leftRange, seed%2 == 0)
		n.events.subscribe(rightRange, false) // does not exist yet
		right := base.RangeID(0)
		for i := range 60 {
			id, key := leftRange, string(rune('a'+r.Int63n(26)))
			if right != 0 && key >= "m" {
				id = right
			}
			switch x := r.Int63n(20); {
			case x < 10:
				must(t, n.propose(id, &kvpb.Command{
					NowMicros: int64(i) * 10,
					Body: &kvpb.Command_Put{
						Put: body(t, &pb.PutRequest{Key: []byte(key), Value: fmt.Append(nil, i)}),
					},
				}))
			case x < 13:
				must(t, n.propose(id, del(t, key, "")))
			case x < 15:
				from, to := "a", "m"
				if id == right {
					from, to = "m", "zz"
				}
				must(t, n.propose(id, del(t, from, to)))
			case x < 16:
				at := n.store.View(id).Counters.Revision - base.Revision(r.Int63n(3))
				// The compaction fails if the revision is already compacted.
				_ = n.propose(id, &kvpb.Command{
					Body: &kvpb.Command_Compaction{Compaction: body(t, &pb.CompactionRequest{Revision: int64(at)})},
				})
			case x < 17:
				must(t, n.propose(id, &kvpb.Command{
					NowMicros: 1 << 20,
					Body: &kvpb.Command_BumpRevision{
						BumpRevision: &kvpb.BumpRevision{
							Key:      []byte(key),
							Revision: int64(n.store.View(id).Counters.Revision) + 5,
						},
					},
				}))
			case x < 18 && right == 0:
				n.split()
				right = rightRange
			case x < 19 && right != 0 && len(n.events.removed) == 0:
				n.merge()
				right = 0
			}
			if len(n.events.removed) > 0 { // a range ID is never reused
				break
			}
		}
		events += n.events.events
		if got, want := n.events.ranges[leftRange].next, n.store.View(leftRange).Counters.Revision+1; got != want {
			t.Errorf("seed %d: reports end before revision %d, want %d", seed, got, want)
		}
	}
	if events < 300 {
		t.Errorf("got %d events in all runs, want at least 300", events)
	}
}

// A request from revision 0 on reads no events: it returns which range holds the key, and its span. A waiting request
// returns when the range splits.
func TestChangesFromZeroReturnsRange(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	must(t, n.propose(leftRange, &kvpb.Command{
		Body: &kvpb.Command_Put{Put: body(t, &pb.PutRequest{Key: []byte("a"), Value: []byte("1")})},
	}))
	must(t, n.propose(leftRange, &kvpb.Command{
		Body: &kvpb.Command_Compaction{
			Compaction: body(t, &pb.CompactionRequest{Revision: int64(n.store.View(leftRange).Counters.Revision)}),
		},
	}))
	v := n.store.View(leftRange)
	req := &kvpb.ChangesRequest{KeyspaceId: v.Descriptor.KeyspaceId, Start: []byte("a")}
	resp, err := n.store.Changes(leftRange, req)
	must(t, err)
	if resp.RangeId != uint64(leftRange) || resp.Next != int64(v.Counters.Revision)+1 || resp.Compacted > 0 ||
		len(resp.Events) > 0 || !bytes.Equal(resp.End, v.Descriptor.End) {
		t.Errorf("changes from revision 0 on: got %v, want the span and next revision of %v, and no events", resp, v)
	}
	req.From, req.End = resp.Next, v.Descriptor.End
	if pollIsReady(v, req) {
		t.Error("request for future changes is ready, want it to wait")
	}
	n.split()
	v = n.store.View(leftRange)
	if !pollIsReady(v, req) {
		t.Errorf("request for the span before the split still waits; the range is now %v", v.Descriptor)
	}
}
