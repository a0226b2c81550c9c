package eval_test

import (
	"bytes"
	"cmp"
	"fmt"
	"reflect"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
)

// sameEvents compares events with those of the model.
func (r *randomRun) sameEvents(got []eval.Event, want []*mvccpb.Event, prev bool) {
	if len(got) != len(want) {
		r.Fatalf("got %d events, want %d:\n%v\n%v", len(got), len(want), got, want)
	}
	for i := range got {
		ev := &mvccpb.Event{Kv: got[i].Record.KeyValue(got[i].Key)}
		if got[i].Record.Tombstone {
			ev.Type = mvccpb.Event_DELETE
		}
		if got[i].Prev != nil {
			ev.PrevKv = got[i].Prev.KeyValue(got[i].Key)
		}
		w := proto.CloneOf(want[i])
		if !prev {
			w.PrevKv = nil
		}
		if !proto.Equal(ev, w) {
			r.Fatalf("event %d: got\n%v\nwant\n%v", i, ev, w)
		}
	}
}

// changes reads all changes of a span from a revision on, page by page. Together, the pages must match the model.
func (r *randomRun) changes() {
	req := eval.ChangesRequest{
		From: base.Revision(rapid.SampledFrom([]int64{
			r.model.compacted, 0, r.draw.rev(r.model, "from"),
		}).Draw(r.T, "from")),
		MostBytes: rapid.IntRange(0, 700).Draw(r.T, "page bytes"), Cut: rapid.Bool().Draw(r.T, "within revisions"),
		Prev: rapid.Bool().Draw(r.T, "prev"),
	}
	if r.draw.flag("part") {
		req.Start, req.End = r.draw.key(), r.draw.end()
	}
	if bytes.Equal(req.End, []byte{0}) {
		req.End = nil
	}
	if req.From < base.Revision(r.model.compacted) {
		if _, err := eval.Changes(r.engine, r.env, req); err != rpctypes.ErrGRPCCompacted {
			r.Fatalf("changes from revision %d, compacted at %d: got error %v", req.From, r.model.compacted, err)
		}
		return
	}
	want := r.model.changes(req.Start, req.End, int64(req.From), req.Prev)
	var got []eval.Event
	for {
		page, err := eval.Changes(r.engine, r.env, req)
		noError(r, err)
		r.page(&req, &page)
		r.part(req, &page)
		got = append(got, page.Events...)
		page.Continue(&req)
		if page.Next > r.env.Counters.Revision {
			break
		}
	}
	r.sameEvents(got, want, true)
}

// place is a position in the order of all changes.
type place struct {
	rev base.Revision
	sub uint32
	key []byte
}

func (p place) compare(o place) int {
	return cmp.Or(cmp.Compare(p.rev, o.rev), cmp.Compare(p.sub, o.sub), bytes.Compare(p.key, o.key))
}

func (p place) String() string { return fmt.Sprintf("%d.%d.%q", p.rev, p.sub, p.key) }

func placeOf(ev *eval.Event) place         { return place{ev.Record.Mod, ev.Record.Sub, ev.Key} }
func endOf(p *eval.ChangesPage) place      { return place{p.Next, p.NextSub, p.NextKey} }
func beginOf(r *eval.ChangesRequest) place { return place{r.From, r.FromSub, r.FromKey} }

func (r *randomRun) page(req *eval.ChangesRequest, page *eval.ChangesPage) {
	size := 0
	for i := range page.Events {
		ev := &page.Events[i]
		size += eval.EventBytes(ev)
		if at := placeOf(ev); at.compare(beginOf(req)) < 0 || at.compare(endOf(page)) >= 0 {
			r.Fatalf("event at %s is outside of its page [%s, %s)", at, beginOf(req), endOf(page))
		}
	}
	if c := endOf(page).compare(beginOf(req)); c < 0 || c == 0 && req.From <= r.env.Counters.Revision {
		r.Fatalf("page from %s ends at %s, want progress", beginOf(req), endOf(page))
	}
	n := len(page.Events)
	whole := n > 0 && (req.Cut && n == 1 || page.Events[0].Record.Mod == page.Events[n-1].Record.Mod && !req.Cut)
	switch {
	case size > req.MostBytes && !whole && n > 0:
		r.Fatalf("page has %d bytes, want at most %d", size, req.MostBytes)
	case (page.NextSub != 0 || page.NextKey != nil) && !req.Cut:
		r.Fatalf("page ends within a revision, at %s, although Cut is not set", endOf(page))
	case n == 0 && page.Next <= max(req.From-1, r.env.Counters.Revision):
		r.Fatalf("empty page ends at revision %d, but the range is at %d", page.Next, r.env.Counters.Revision)
	}
}

// part cuts a page, possibly for a part of the span, from a larger one.
func (r *randomRun) part(req eval.ChangesRequest, page *eval.ChangesPage) {
	larger := req
	larger.MostBytes *= rapid.IntRange(1, 4).Draw(r.T, "larger")
	run, err := eval.Changes(r.engine, r.env, larger)
	noError(r, err)
	same := func(got eval.ChangesPage, want *eval.ChangesPage) {
		if !reflect.DeepEqual(got.Events, want.Events) && len(got.Events)+len(want.Events) > 0 ||
			endOf(&got).compare(endOf(want)) != 0 {
			r.Fatalf("page cut from a larger one: got\n%v\nwant\n%v", got, *want)
		}
	}
	same(run.Slice(req), page)
	later := req
	page.Continue(&later)
	if page.Next >= run.Next {
		return
	}
	if r.draw.flag("narrower") {
		later.Start, later.MostBytes = []byte("b"), 1<<20
		if bytes.Compare(later.Start, req.Start) < 0 || len(req.End) > 0 && bytes.Compare(req.End, later.Start) <= 0 {
			return
		}
	}
	want, err := eval.Changes(r.engine, r.env, later)
	noError(r, err)
	if endOf(&want).compare(endOf(&run)) < 0 {
		same(run.Slice(later), &want)
		return
	}
	want.Events = slices.DeleteFunc(want.Events, func(ev eval.Event) bool {
		return placeOf(&ev).compare(endOf(&run)) >= 0
	})
	want.Next, want.NextSub, want.NextKey = run.Next, run.NextSub, run.NextKey
	if n := len(want.Events); later.From != want.Next && (n == 0 || want.Events[n-1].Record.Mod != want.Next) {
		want.NextSub, want.NextKey = 0, nil // like a page without changes of the revision in which it would end
	}
	same(run.Slice(later), &want)
}

// TestPageEndsBetweenChangesWithEqualPosition: all changes of a deletion have the same position in their revision, as
// can those of two merged ranges. A page may end between two of them.
func TestPageEndsBetweenChangesWithEqualPosition(t *testing.T) {
	const ks, rev = base.KeyspaceDefault, 9
	e := engine.NewMem()
	env := newEnv(ks)
	env.Counters.Revision = rev
	written := []string{"a", "b", "c", "d"}
	b := e.NewBatch()
	for i, key := range written {
		rec := eval.Record{Create: rev, Mod: rev, Version: 1, Sub: uint32(i / 2), Value: []byte("v")}
		noError(t, b.Set(keys.Data(nil, ks, []byte(key), rev), eval.AppendRecord(nil, &rec)))
	}
	noError(t, b.CommitNoSync())
	noError(t, b.Close())
	for most := 1; most < 600; most += 40 {
		req := eval.ChangesRequest{From: 1, MostBytes: most, Cut: true}
		var got []string
		for pages := 0; req.From <= rev; pages++ {
			if pages > len(written) {
				t.Fatalf("pages of %d bytes: got %q, and no end at %s", most, got, beginOf(&req))
			}
			page, err := eval.Changes(e, env, req)
			noError(t, err)
			for _, ev := range page.Events {
				if placeOf(&ev).compare(endOf(&page)) >= 0 {
					t.Fatalf("pages of %d bytes: a page that ends at %s has an event at %s",
						most, endOf(&page), placeOf(&ev))
				}
				got = append(got, string(ev.Key))
			}
			page.Continue(&req)
		}
		if !slices.Equal(got, written) {
			t.Fatalf("pages of %d bytes: got %q, want %q", most, got, written)
		}
	}
}
