package etcdapi

import (
	"bytes"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/watchhub"
)

// drawEvent returns an event in its encoded form, and as a message: with the previous version if prev is set and there
// was one.
func drawEvent(t *rapid.T, prev bool) (*watchhub.Event, *mvccpb.Event) {
	ev := &mvccpb.Event{Kv: &mvccpb.KeyValue{
		Key: rapid.SliceOfN(rapid.Byte(), 1, 20).Draw(t, "key"), ModRevision: rapid.Int64Min(1).Draw(t, "revision"),
	}}
	if rapid.Bool().Draw(t, "delete") {
		ev.Type = mvccpb.Event_DELETE
	} else {
		size := rapid.SampledFrom([]int{0, 10, sharedBytes - 10, sharedBytes, 3 * sharedBytes}).Draw(t, "size")
		ev.Kv.Value = bytes.Repeat([]byte{'v'}, size)
	}
	e := &watchhub.Event{
		Key:      ev.Kv.Key,
		Revision: base.Revision(ev.Kv.ModRevision),
		Delete:   ev.Type == mvccpb.Event_DELETE,
	}
	e.Wire, _ = proto.Marshal(ev)
	if rapid.Bool().Draw(t, "has previous") {
		with := proto.CloneOf(ev)
		with.PrevKv = &mvccpb.KeyValue{Key: ev.Kv.Key, ModRevision: 1, Value: []byte("before")}
		e.WithPrev, _ = proto.Marshal(with)
		if prev {
			ev = with
		}
	}
	return e, ev
}

// drawOut returns the output of a watch, and the response that its client must get.
func drawOut(t *rapid.T, id int64) (watchhub.Out, *pb.WatchResponse) {
	o := watchhub.Out{
		Kind: rapid.SampledFrom([]watchhub.OutKind{
			watchhub.Created, watchhub.Events, watchhub.Events, watchhub.Events, watchhub.Progress, watchhub.Canceled,
		}).Draw(t, "kind"),
		Watch: id, Revision: base.Revision(rapid.Int64Min(0).Draw(t, "header")), Bytes: 100,
	}
	r := &pb.WatchResponse{}
	switch o.Kind {
	case watchhub.Created:
		r.Created = true
	case watchhub.Progress:
		o.Watch = rapid.SampledFrom([]int64{id, noWatch}).Draw(t, "of")
	case watchhub.Canceled:
		o.Watch = rapid.SampledFrom([]int64{id, noWatch}).Draw(t, "of")
		o.Reason = rapid.SampledFrom([]string{"", "mvcc: watcher range is empty"}).Draw(t, "reason")
		o.Compacted = base.Revision(rapid.Int64Min(0).Draw(t, "mark"))
		r.Canceled, r.Created, r.CancelReason, r.CompactRevision = true,
			o.Watch == noWatch, o.Reason, int64(o.Compacted)
	case watchhub.Events:
		o.Prev, o.Fragment = rapid.Bool().Draw(t, "prev"), rapid.IntRange(0, 9).Draw(t, "fragment") == 0
		for range rapid.IntRange(1, 4).Draw(t, "events") {
			e, ev := drawEvent(t, o.Prev)
			o.Events, r.Events = append(o.Events, e), append(r.Events, ev)
		}
		r.Fragment = o.Fragment
	}
	r.Header = &pb.ResponseHeader{
		ClusterId: testOrigin.cluster,
		MemberId:  testOrigin.member,
		RaftTerm:  testTerm,
		Revision:  int64(o.Revision),
	}
	r.WatchId = o.Watch
	return o, r
}

const testTerm = 7

var testOrigin = headerFields{cluster: 1<<63 + 5, member: 3, term: func() uint64 { return testTerm }}

// TestResponseEqualsProtobuf: responses that are assembled from shared parts have the same bytes as those that protobuf
// encodes.
func TestResponseEqualsProtobuf(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		o, want := drawOut(t, rapid.Int64Min(0).Draw(t, "watch"))
		p := newPlan(new(lastEvents))
		p.arrange([]watchhub.Out{o})
		got := p.encode(testOrigin, 0).Buffers()
		plain, err := proto.MarshalOptions{Deterministic: true}.Marshal(want)
		if err != nil {
			t.Fatal(err)
		}
		if !bytes.Equal(got.Materialize(), plain) {
			t.Fatalf("%v\ngot  %x\nwant %x", want, got.Materialize(), plain)
		}
	})
}

// TestPlanKeepsOrderOfEachWatch: merging outputs changes neither the order of a watch's events nor their position
// relative to its other responses, and the header has the revision of the last event. Fragments are not merged.
func TestPlanKeepsOrderOfEachWatch(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		shared := new(lastEvents)
		plans := []*responsePlan{newPlan(shared), newPlan(shared)}
		for i := range 4 { // plans are reused, and share their last encoding
			p := plans[i%2]
			var outs []watchhub.Out
			var want []*pb.WatchResponse
			for range rapid.IntRange(1, 20).Draw(t, "outs") {
				if n := len(outs); n > 0 && outs[n-1].Kind == watchhub.Events && rapid.Bool().Draw(t, "shared") {
					o, r := outs[n-1], proto.CloneOf(want[n-1]) // the same events, for the same or another watch
					o.Watch = rapid.Int64Range(0, 2).Draw(t, "watch")
					r.WatchId = o.Watch
					outs, want = append(outs, o), append(want, r)
					continue
				}
				o, r := drawOut(t, rapid.Int64Range(0, 2).Draw(t, "watch"))
				outs, want = append(outs, o), append(want, r)
			}
			checkPlan(t, p, outs, want)
		}
	})
}

// TestStreamsShareEncodedEvents: events that several streams send are encoded once, and the term is read once.
func TestStreamsShareEncodedEvents(t *testing.T) {
	terms := 0 // how often the term was read
	from := headerFields{cluster: 1, member: 2, term: func() uint64 { terms++; return testTerm }}
	shared := new(lastEvents)
	outs := func(id int64, revs ...base.Revision) (out []watchhub.Out) {
		for _, rev := range revs {
			out = append(out, watchhub.Out{
				Kind:     watchhub.Events,
				Watch:    id,
				Revision: rev,
				Events:   eventsAt[rev-1 : rev : rev],
				Bytes:    100,
			})
		}
		return out
	}
	encode := func(outs []watchhub.Out) (got section, head []byte) {
		p := newPlan(shared)
		p.arrange(outs)
		if len(p.starts) != 1 {
			t.Fatalf("got %d responses, want 1", len(p.starts))
		}
		e := p.encode(from, 0)
		return section(e.message[1:]), e.head
	}
	at := func(s section) *byte { return &s[0].ReadOnlyData()[0] }
	a, headA := encode(outs(1, 1, 2))
	b, headB := encode(outs(2, 1, 2))
	if len(a) != 1 || len(b) != 1 || at(a) != at(b) || terms != 1 {
		t.Errorf("the same events: encoded twice, or the term was read %d times, want once", terms)
	}
	if bytes.Equal(headA, headB) {
		t.Error("the responses to two watches have the same head")
	}
	c, _ := encode(outs(1, 2))
	d, _ := encode(outs(2, 1, 2))
	if at(c) == at(a) || bytes.Equal(c[0].ReadOnlyData(), a[0].ReadOnlyData()) {
		t.Error("different events have the same encoding")
	}
	if at(d) == at(a) || !bytes.Equal(d[0].ReadOnlyData(), a[0].ReadOnlyData()) {
		t.Error("an encoding before the last was kept, or the same events have different encodings")
	}
}

// eventsAt has an event at each of the revisions 1 and 2.
var eventsAt = []*watchhub.Event{
	{Key: []byte("k"), Revision: 1, Wire: []byte("one")},
	{Key: []byte("k"), Revision: 2, Wire: []byte("two")},
}

// checkPlan compares the responses of a plan with those that each output would get alone.
func checkPlan(t *rapid.T, p *responsePlan, outs []watchhub.Out, want []*pb.WatchResponse) {
	p.arrange(outs)
	defer p.release()
	bytes := 0
	var got []*pb.WatchResponse
	for _, at := range p.starts {
		r := &pb.WatchResponse{}
		if err := proto.Unmarshal(p.encode(testOrigin, at).message.Materialize(), r); err != nil {
			t.Fatal(err)
		}
		got, bytes = append(got, r), bytes+p.bytes[at]
	}
	for i := range outs {
		bytes -= outs[i].Bytes
	}
	if bytes != 0 {
		t.Fatalf("the plan reports %d bytes more than its outputs have", bytes)
	}
	// Between two responses without events, each watch must get the same events.
	type received struct {
		events   [3][]*mvccpb.Event
		revision [3]int64
	}
	receive := func(responses []*pb.WatchResponse) (out []any) {
		h := received{}
		for _, r := range responses {
			if len(r.Events) == 0 {
				out = append(out, h, r)
				h = received{}
				continue
			}
			h.events[r.WatchId] = append(h.events[r.WatchId], r.Events...)
			h.revision[r.WatchId] = r.Header.Revision
		}
		return append(out, h)
	}
	a, b := receive(got), receive(want)
	if len(a) != len(b) {
		t.Fatalf("got %d groups of events and other responses, want %d", len(a), len(b))
	}
	for i := range a {
		switch x := a[i].(type) {
		case received:
			y := b[i].(received)
			for w := range x.events {
				if x.revision[w] != y.revision[w] ||
					!proto.Equal(&pb.WatchResponse{Events: x.events[w]}, &pb.WatchResponse{Events: y.events[w]}) {
					t.Fatalf("watch %d: got %v at %d, want %v at %d",
						w, x.events[w], x.revision[w], y.events[w], y.revision[w])
				}
			}
		case *pb.WatchResponse:
			if !proto.Equal(x, b[i].(*pb.WatchResponse)) {
				t.Fatalf("got %v, want %v", x, b[i])
			}
		}
	}
	fragments := func(rs []*pb.WatchResponse) (n int) {
		for _, r := range rs {
			if r.Fragment {
				n++
			}
		}
		return n
	}
	if fragments(got) != fragments(want) {
		t.Fatalf("got %d fragments, want %d", fragments(got), fragments(want))
	}
}
