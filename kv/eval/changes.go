package eval

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// ChangesRequest requests the changes of a span, starting at a revision.
type ChangesRequest struct {
	Start, End []byte // [Start, End), within the range; an empty End means the end of the keyspace
	From       base.Revision
	// FromSub and FromKey continue within the revision From. ChangesPage.Continue sets them.
	FromSub uint32
	FromKey []byte
	// MostBytes is the approximate size limit of a page, as counted by EventBytes. A page has at least one change.
	MostBytes int
	// Cut allows a page to end within a revision. Otherwise a page holds whole revisions, however large they are.
	Cut bool
	// Prev requests the previous version of each changed key, unless that version was compacted.
	Prev bool
}

// ChangesPage has all changes from the requested revision up to, but not including, Next.
type ChangesPage struct {
	Events []Event // ordered by revision, and within a revision by time
	Next   base.Revision
	// NextSub or NextKey is set if the page ends within the revision Next, before the change with this Record.Sub and
	// key.
	NextSub uint32
	NextKey []byte
}

// Continue modifies req to request the page that follows p.
func (p *ChangesPage) Continue(req *ChangesRequest) {
	req.From, req.FromSub, req.FromKey = p.Next, p.NextSub, p.NextKey
}

// ContainsStartOf reports whether req starts within the page. original is the request for which the page was read.
func (p *ChangesPage) ContainsStartOf(original, req *ChangesRequest) bool {
	at := req.position()
	return at.compare(original.position()) >= 0 && at.compare(position{p.Next, p.NextSub, p.NextKey}) < 0
}

func (r *ChangesRequest) position() position { return position{r.From, r.FromSub, r.FromKey} }

// EventBytes returns the size of an event in a page: its keys, its values and the memory overhead.
func EventBytes(ev *Event) int {
	n := len(ev.Key) + len(ev.Record.Value) + pairOverhead
	if ev.Prev != nil {
		n += len(ev.Key) + len(ev.Prev.Value) + pairOverhead
	}
	return n
}

// Changes returns a page of changes. On the last page, Next is the range's current revision plus one. It refuses a From
// below the compacted revision, because versions may be missing there. See Range for the requirements on the reader.
//
// Versions are stored by key and not by revision, so each page needs an iteration over the whole span. The engine skips
// blocks whose versions are all too old and, once the page is full, blocks whose versions are all too new. If keys
// ascend with time, the cost is therefore proportional to the size of the page. With other keys few blocks are skipped,
// and larger pages are more efficient.
func Changes(r engine.Reader, env *Env, req ChangesRequest) (ChangesPage, error) {
	switch {
	case bytes.Compare(req.Start, env.Start) < 0,
		len(env.End) > 0 && (len(req.End) == 0 || bytes.Compare(req.End, env.End) > 0):
		return ChangesPage{}, ErrOutOfSpan
	case req.From < env.Counters.Compacted:
		return ChangesPage{}, rpctypes.ErrGRPCCompacted
	case req.From > env.Counters.Revision || len(req.End) > 0 && bytes.Compare(req.Start, req.End) >= 0:
		return ChangesPage{Next: max(req.From, env.Counters.Revision+1)}, nil
	}
	g := collector{
		from:        position{max(req.From, 1), req.FromSub, req.FromKey},
		maxBytes:    max(1, req.MostBytes),
		trimAtBytes: 2 * max(1, req.MostBytes),
		maySplit:    req.Cut,
		next:        position{rev: env.Counters.Revision + 1},
	}
	if len(g.from.key) > 0 {
		// The changes of one operation are ordered by key. So a large deletion is read without iterating over the whole
		// span for each page.
		last := g.next
		g.next, g.maySplit, g.inOrder = position{rev: g.from.rev, sub: g.from.sub + 1}, true, true
		err := g.read(r, env, slices.MaxFunc([][]byte{req.Start, g.from.key}, bytes.Compare), req.End)
		if err != nil {
			return ChangesPage{}, err
		}
		if !g.complete() {
			g.from, g.next, g.inOrder = g.next, last, false
		}
	}
	if !g.inOrder {
		if err := g.read(r, env, req.Start, req.End); err != nil {
			return ChangesPage{}, err
		}
	}
	var err error
	g.trimToPage()
	if req.Prev {
		err = g.loadPrevious(r, env)
		g.trimToPage()
	}
	out := ChangesPage{Events: g.events, Next: g.next.rev, NextSub: g.next.sub, NextKey: g.next.key}
	out.normalizeEnd(max(req.From, 1))
	return out, err
}

// read collects the changes of a span.
func (g *collector) read(r engine.Reader, env *Env, start, end []byte) error {
	span := keys.DataSpan(env.Keyspace, start, end)
	g.below = g.next.rev
	if g.next.midRevision() {
		g.below++
	}
	it, err := env.Bulk.newIter(r, engine.IterOptions{
		Lower:         span.Start,
		Upper:         span.End,
		MinRevision:   g.from.rev,
		BelowRevision: &g.below,
	})
	if err != nil {
		return err
	}
	err = g.walk(it)
	if cerr := it.Close(); err == nil {
		err = cerr
	}
	return err
}

// normalizeEnd clears NextSub and NextKey if the page in fact ends between two revisions. That is the case if the page
// neither starts in the revision Next nor contains any of its changes.
func (p *ChangesPage) normalizeEnd(from base.Revision) {
	if n := len(p.Events); p.Next != from && (n == 0 || p.Events[n-1].Record.Mod != p.Next) {
		p.NextSub, p.NextKey = 0, nil
	}
}

// position is a place in the order of all changes.
type position struct {
	rev base.Revision
	sub uint32
	key []byte
}

// midRevision reports whether changes of the position's revision may come before the position.
func (p position) midRevision() bool { return p.sub > 0 || len(p.key) > 0 }

func (p position) compare(o position) int {
	if c := cmp.Compare(p.rev, o.rev); c != 0 {
		return c
	}
	if c := cmp.Compare(p.sub, o.sub); c != 0 {
		return c
	}
	return bytes.Compare(p.key, o.key)
}

func (e *Event) position() position { return position{e.Record.Mod, e.Record.Sub, e.Key} }

// collector collects the earliest changes of a span, up to the size of a page.
type collector struct {
	from, next  position      // bounds of the page; next decreases when the page overflows
	below       base.Revision // tells the engine that versions at or above this revision are not needed
	maySplit    bool          // the page may end within a revision
	inOrder     bool          // changes arrive in order, so the iteration can stop when the page is full
	events      []Event       // with copied keys and values
	bytes       int
	maxBytes    int
	trimAtBytes int    // size at which events are sorted and truncated
	seek        []byte // scratch
	key         []byte // scratch
}

func (g *collector) walk(it VersionIterator) error {
	tooNew := 0
	for ok := it.First(); ok && !g.complete(); {
		prefix, rev, err := splitVersion(it.Key())
		switch {
		case err != nil:
			return err
		case rev < g.from.rev: // too old, and so are the key's remaining versions
			tooNew, ok = 0, it.NextPrefix()
			continue
		case rev > g.next.rev || rev == g.next.rev && !g.next.midRevision():
			tooNew++
			if tooNew <= stepsBeforeSeek {
				ok = it.Next()
				continue
			}
			highest := g.next.rev
			if !g.next.midRevision() {
				highest--
			}
			g.seek = binary.BigEndian.AppendUint64(append(g.seek[:0], prefix...), ^uint64(highest))
			tooNew, ok = 0, it.SeekGE(g.seek)
			continue
		}
		if err := g.add(it, rev); err != nil {
			return err
		}
		tooNew, ok = 0, it.Next()
	}
	return it.Error()
}

// complete reports whether the scan can stop, because the page is full and later keys cannot displace any of its
// events. That holds if all its events come from one operation, or if changes arrive in order.
func (g *collector) complete() bool {
	return len(g.next.key) > 0 && g.next.rev == g.from.rev && g.next.sub == g.from.sub ||
		g.inOrder && g.bytes > g.maxBytes && len(g.events) > 1
}

// add copies the iterator's current version if it is within the page's bounds.
func (g *collector) add(it VersionIterator, rev base.Revision) error {
	k := it.Key()
	v, err := it.Value()
	if err != nil {
		return err
	}
	rec, err := DecodeRecord(rev, v)
	if err != nil {
		return corruptRecord(k, err)
	}
	var ok bool
	_, g.key, _, ok = keys.DecodeData(g.key[:0], k)
	if !ok {
		return corruptRecord(k, errNotData)
	}
	if at := (position{rev, rec.Sub, g.key}); at.compare(g.from) < 0 || at.compare(g.next) >= 0 {
		return nil
	}
	both := append(append(make([]byte, 0, len(g.key)+len(rec.Value)), g.key...), rec.Value...)
	key := both[:len(g.key):len(g.key)]
	if rec.Value != nil {
		rec.Value = both[len(key):]
	}
	g.events = append(g.events, Event{Key: key, Record: rec})
	g.bytes += EventBytes(&g.events[len(g.events)-1])
	if g.bytes >= g.trimAtBytes {
		g.trimToPage()
		g.trimAtBytes = g.bytes + g.maxBytes // avoids repeated sorting if a revision is larger than a page
		g.below = g.next.rev
		if g.next.midRevision() {
			g.below++
		}
	}
	return nil
}

// trimToPage sorts the events and drops those that exceed the page.
func (g *collector) trimToPage() {
	slices.SortFunc(g.events, func(a, b Event) int { return a.position().compare(b.position()) })
	n, size, next := fitPage(g.events, g.maxBytes, g.maySplit)
	g.bytes = size
	if n < len(g.events) {
		clear(g.events[n:])
		g.events, g.next = g.events[:n], next
	}
}

// fitPage returns how many of the ordered events fit on a page, their size, and where the page ends if some do not fit.
func fitPage(events []Event, maxBytes int, maySplit bool) (n, size int, next position) {
	begin, before := 0, 0 // the last index at which the page may end, and the size up to there
	for i := range events {
		ev := &events[i]
		if i == 0 || ev.Record.Mod != events[i-1].Record.Mod || maySplit {
			begin, before = i, size
		}
		size += EventBytes(ev)
		if size <= maxBytes || begin == 0 {
			continue
		}
		next = events[begin].position()
		if !maySplit {
			next.sub, next.key = 0, nil
		}
		return begin, before, next
	}
	return len(events), size, next
}

// Slice answers a request from the larger page p. The request must start within p, and p must cover its span. The
// result shares the memory of p.
func (p *ChangesPage) Slice(req ChangesRequest) ChangesPage {
	from := req.position()
	i, _ := slices.BinarySearchFunc(p.Events, from, func(ev Event, at position) int {
		return ev.position().compare(at)
	})
	maxBytes := max(1, req.MostBytes)
	var events []Event
	for size := 0; i < len(p.Events) &&
		(size <= 2*maxBytes || p.Events[i].Record.Mod == p.Events[i-1].Record.Mod); i++ {
		ev := &p.Events[i]
		if bytes.Compare(ev.Key, req.Start) < 0 || len(req.End) > 0 && bytes.Compare(ev.Key, req.End) >= 0 {
			continue
		}
		events = append(events, *ev)
		size += EventBytes(ev)
	}
	out := ChangesPage{Events: events, Next: p.Next, NextSub: p.NextSub, NextKey: p.NextKey}
	n, _, next := fitPage(events, maxBytes, req.Cut)
	if n < len(events) {
		out.Events, out.Next, out.NextSub, out.NextKey = events[:n], next.rev, next.sub, next.key
	} else if i < len(p.Events) {
		out.Next, out.NextSub, out.NextKey = p.Events[i].Record.Mod, 0, nil
	}
	out.normalizeEnd(from.rev)
	return out
}

// loadPrevious adds the previous version of each change, as a read at the preceding revision shows it. This takes
// lookups, because the iteration skipped blocks that only have old versions.
func (g *collector) loadPrevious(r engine.Reader, env *Env) error {
	f := finder{reader: r, bulk: env.Bulk}
	for i := range g.events {
		ev := &g.events[i]
		if ev.Record.Version == 1 || ev.Record.Mod-1 < env.Counters.Compacted {
			continue
		}
		rec, ok, err := f.findLive(env.Keyspace, ev.Key, ev.Record.Mod-1)
		if err != nil {
			_ = f.close() // the lookup's error takes precedence
			return err
		}
		if ok {
			rec.Value = bytes.Clone(rec.Value)
			ev.Prev = &rec
		}
	}
	return f.close()
}
