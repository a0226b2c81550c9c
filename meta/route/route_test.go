package route_test

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/route"
)

// TestStories runs the dialogues in testdata/stories. The commands are:
//
//	cache limit=                 create a cache
//	put, drop, show              change or print the cache
//	find ks= key=                search the cache
//	index                        set the content of root and meta, one descriptor per line
//	ranges                       set the actual ranges
//	unled                        set the ranges without a leader, such as r2 r3
//	lookup ks= key= at= [again]  look up a key; with again, even if a descriptor is cached
//	doubt at=                    mark a route as suspect
//	trust                        clear that mark
//	targets self= leader= [has]  print the targets of attempts that are refused without a hint
//	retry                        retry after errors, one per line
func TestStories(t *testing.T) {
	datadriven.Walk(t, "testdata/stories", func(t *testing.T, path string) {
		s := &story{cache: route.NewCache(100)}
		datadriven.RunTest(t, path, func(t *testing.T, c *datadriven.TestData) string {
			out, err := s.verb(t, c)
			if err != nil {
				c.Fatalf(t, "%v", err)
			}
			return out
		})
	})
}

type story struct {
	cache      *route.Cache
	index      map[string]*metapb.RangeDescriptor // by index keyspace and index key
	real       []*metapb.RangeDescriptor
	leaderless []string
	now        base.Instant
}

func (s *story) verb(t *testing.T, c *datadriven.TestData) (string, error) {
	ds, err := parseAll(c)
	if err != nil {
		return "", err
	}
	var at string
	if c.MaybeScanArgs(t, "at", &at) {
		d, err := time.ParseDuration(at)
		if err != nil {
			return "", err
		}
		s.now = base.Instant(d)
	}
	var b strings.Builder
	switch c.Cmd {
	case "cache":
		var limit int
		c.ScanArgs(t, "limit", &limit)
		s.cache = route.NewCache(limit)
	case "put":
		for _, d := range ds {
			fmt.Fprintln(&b, s.cache.Put(d))
		}
	case "drop":
		for _, d := range ds {
			s.cache.Drop(d)
		}
	case "find":
		ks, key := place(t, c)
		fmt.Fprintln(&b, desc.Format(s.cache.Find(ks, key)))
	case "show":
		return s.cache.String(), nil
	case "index":
		s.index = map[string]*metapb.RangeDescriptor{}
		for _, d := range ds {
			ks, _ := route.IndexKeyspace(base.KeyspaceID(d.KeyspaceId))
			s.index[indexed(ks, route.DescriptorKey(d))] = d
		}
	case "ranges":
		s.real = ds
	case "unled":
		s.leaderless = strings.Fields(c.Input)
	case "lookup":
		ks, key := place(t, c)
		if c.HasArg("again") {
			return s.lookup(route.NewRefresh(s.cache, s.cache.Find(ks, key), key)), nil
		}
		return s.lookup(route.NewLookup(s.cache, ks, key)), nil
	case "doubt":
		fmt.Fprintln(&b, s.cache.MarkSuspect(s.cache.ByID(base.RangeID(ds[0].RangeId)), s.now))
	case "trust":
		s.cache.ClearSuspect(ds[0])
	case "targets":
		var self, leader uint64
		c.ScanArgs(t, "self", &self)
		c.MaybeScanArgs(t, "leader", &leader)
		return targets(ds[0], route.LocalReplica{
			Node:        base.NodeID(self),
			Initialized: c.HasArg("has"),
			Leader:      base.NodeID(leader),
		}), nil
	case "retry":
		return retries(c.Input)
	default:
		return "", fmt.Errorf("unknown command %s", c.Cmd)
	}
	return b.String(), nil
}

// lookup responds to the requests of a lookup with the ranges and indexes of the scenario.
func (s *story) lookup(l *route.Lookup) string {
	var b strings.Builder
	for {
		switch q := l.Next(); {
		case q.Found != nil:
			fmt.Fprintf(&b, "found %s\n", desc.Format(q.Found))
			return b.String()
		case q.Failed != nil:
			fmt.Fprintf(&b, "failed: %v\n", q.Failed)
			return b.String()
		case q.Root:
			root := s.holder(base.KeyspaceRoot, nil)
			fmt.Fprintf(&b, "descriptor of root: %s\n", desc.Format(root))
			if root == nil {
				l.Learn()
			} else {
				l.Learn(root)
			}
		default:
			if !s.read(&b, l, q.Index) {
				return b.String()
			}
		}
	}
}

// read responds to an index read. It returns false if no range can.
func (s *story) read(b *strings.Builder, l *route.Lookup, r *route.IndexRead) bool {
	fmt.Fprintf(b, "%s: ", base.RangeID(r.Range.RangeId))
	if slices.Contains(s.leaderless, base.RangeID(r.Range.RangeId).String()) {
		fmt.Fprintf(b, "no leader; look it up again: %v\n", l.NoLeader(s.now))
		return false
	}
	if now := s.holder(r.Keyspace, r.Start); now == nil || now.RangeId != r.Range.RangeId {
		fmt.Fprintf(b, "range moved; %s\n", desc.Format(now))
		l.Moved(slices.DeleteFunc([]*metapb.RangeDescriptor{now}, func(d *metapb.RangeDescriptor) bool {
			return d == nil
		})...)
		return true
	}
	var keys []string
	for k := range s.index {
		if k >= indexed(r.Keyspace, r.Start) && k < indexed(r.Keyspace, r.End) {
			keys = append(keys, k)
		}
	}
	if len(keys) == 0 {
		b.WriteString("nothing\n")
		l.Learn()
		return true
	}
	d := s.index[slices.Min(keys)]
	fmt.Fprintln(b, desc.Format(d))
	l.Learn(d)
	return true
}

func (s *story) holder(ks base.KeyspaceID, key []byte) *metapb.RangeDescriptor {
	for _, d := range s.real {
		if desc.Contains(d, ks, key) {
			return d
		}
	}
	return nil
}

func indexed(ks base.KeyspaceID, key []byte) string { return fmt.Sprintf("%s/%s", ks, key) }

// targets returns the target nodes of a request's attempts, two rounds of them.
func targets(d *metapb.RangeDescriptor, own route.LocalReplica) string {
	var out []base.NodeID
	var r route.Retry
	for range 2 * len(d.Replicas) {
		out = append(out, r.Target(d, own))
		r, _ = r.After(&base.NotLeader{})
	}
	return fmt.Sprintln(out)
}

// retries parses one error per line: its kind, then its argument. The range is on node 1, and the requesting node has
// no replica of it.
func retries(input string) (string, error) {
	var (
		b strings.Builder
		r route.Retry
	)
	for _, l := range strings.Split(input, "\n") {
		what, arg, _ := strings.Cut(l, " ")
		var err error
		switch what {
		case "not-leader":
			var n uint64
			_, _ = fmt.Sscan(arg, &n) // without a hint: 0
			err = &base.NotLeader{HintNode: base.NodeID(n)}
		case "moved":
			err = &base.RangeMoved{Descriptors: []*metapb.RangeDescriptor{desctest.First(4, 4)}}
		case "moved-nowhere":
			err = &base.RangeMoved{}
		case "throttled":
			d, perr := time.ParseDuration(arg)
			if perr != nil {
				return "", perr
			}
			err = fmt.Errorf("wrapped: %w", &base.Throttled{RetryAfter: d})
		case "ambiguous":
			err = &base.Ambiguous{Cause: &base.NotLeader{HintNode: 2}}
		case "no-range":
			err = &route.NoRange{}
		case "refused":
			err = errors.New("error of the command")
		case "stale":
			err = &base.StaleGeneration{}
		default:
			return "", fmt.Errorf("unknown error %s", what)
		}
		var try route.Try
		r, try = r.After(err)
		switch {
		case try.GiveUp:
			b.WriteString("give up\n")
		case try.Suspect:
			fmt.Fprintf(&b, "wait %s, suspect route\n", try.Wait)
		case try.Wait > 0:
			fmt.Fprintf(&b, "wait %s\n", try.Wait)
		default:
			fmt.Fprintf(&b, "immediately, %s\n", r.Target(desctest.First(4, 4), route.LocalReplica{}))
		}
	}
	return b.String(), nil
}

func parseAll(c *datadriven.TestData) (out []*metapb.RangeDescriptor, err error) {
	if c.Input == "" || c.Cmd == "retry" || c.Cmd == "unled" {
		return nil, nil
	}
	for _, l := range strings.Split(c.Input, "\n") {
		d, err := desctest.Parse(l)
		if err != nil {
			return nil, err
		}
		out = append(out, d)
	}
	return out, nil
}

func place(t *testing.T, c *datadriven.TestData) (base.KeyspaceID, []byte) {
	var ks uint64
	var key string
	c.ScanArgs(t, "ks", &ks)
	c.MaybeScanArgs(t, "key", &key)
	return base.KeyspaceID(ks), []byte(key)
}

// TestRetriesAreBounded: attempts and pauses are limited, for any sequence of errors.
func TestRetriesAreBounded(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var r route.Retry
		kinds := []error{
			&base.NotLeader{}, &base.NotLeader{HintNode: 3}, &base.RangeMoved{}, &base.Throttled{}, &route.NoRange{},
		}
		direct := 0
		for range route.MaxAttempts {
			var try route.Try
			r, try = r.After(rapid.SampledFrom(kinds).Draw(t, "err"))
			switch {
			case try.GiveUp:
				return
			case try.Wait > base.RetryMax:
				t.Fatalf("got a pause of %s", try.Wait)
			case try.Wait == 0:
				direct++
			default:
				direct = 0
			}
			if direct > route.MaxImmediateRetries {
				t.Fatalf("got %d attempts without a pause", direct)
			}
		}
		t.Fatal("retries do not end")
	})
}

// TestIndexKeyOrder: index keys are ordered by keyspace and end key, with the end of a keyspace last, and can be
// decoded.
func TestIndexKeyOrder(t *testing.T) {
	end := rapid.SliceOfN(rapid.SampledFrom([]byte{0, 1, 2, 'a', 0xff}), 0, 4)
	rapid.Check(t, func(t *rapid.T) {
		type place struct {
			ks  base.KeyspaceID
			end []byte
		}
		draw := func(l string) place {
			return place{base.KeyspaceID(rapid.Uint64Range(1, 3).Draw(t, l)), end.Draw(t, l)}
		}
		a, b := draw("a"), draw("b")
		want := int(a.ks) - int(b.ks)
		if want == 0 {
			switch {
			case len(a.end) == 0 || len(b.end) == 0:
				want = len(b.end) - len(a.end)
				if len(a.end) != 0 && len(b.end) == 0 {
					want = -1
				}
			default:
				want = bytes.Compare(a.end, b.end)
			}
		}
		got := bytes.Compare(route.IndexKey(a.ks, a.end), route.IndexKey(b.ks, b.end))
		if sign(got) != sign(want) {
			t.Fatalf("Compare(%v, %v): got %d", a, b, got)
		}
		ks, e, ok := route.DecodeIndexKey(route.IndexKey(a.ks, a.end))
		if !ok || ks != a.ks || !bytes.Equal(e, a.end) {
			t.Fatalf("index key of %v was decoded as %v, %v", a, ks, e)
		}
	})
}

func sign(n int) int {
	return min(1, max(-1, n))
}

// FuzzDecodeIndexKey: DecodeIndexKey rejects invalid keys, and each valid one has a single encoding.
func FuzzDecodeIndexKey(f *testing.F) {
	f.Add(route.IndexKey(4, nil))
	f.Add(route.IndexKey(4, []byte("a")))
	f.Add([]byte("12345678\x01"))
	f.Fuzz(func(t *testing.T, k []byte) {
		if ks, end, ok := route.DecodeIndexKey(k); ok && !bytes.Equal(route.IndexKey(ks, end), k) {
			t.Fatalf("%x was decoded as %s %x", k, ks, end)
		}
	})
}

// TestRefusalWithOldDescriptorIsIgnored: a node that had a replica once may return the descriptor with which it was
// requested. The cache must not store it again, or requests would go to the same node forever.
func TestRefusalWithOldDescriptorIsIgnored(t *testing.T) {
	asked := desctest.First(9, 9)
	asked.Generation = 3
	for _, c := range []struct {
		generation uint64
		want       bool
	}{{2, false}, {3, false}, {4, true}} {
		cache := route.NewCache(10)
		cache.Put(asked)
		known := desc.Clone(asked)
		known.Generation = c.generation
		cache.Moved(asked, []*metapb.RangeDescriptor{known})
		if got := cache.Find(9, []byte("k")) != nil; got != c.want {
			t.Errorf("refused by a node with generation %d: got cached descriptor %v", c.generation, got)
		}
	}
}

// TestRefusalOmitsPreviousDescriptor: a node whose cache does not have the split of its own range yet must not return
// the range's previous descriptor next to the current one.
func TestRefusalOmitsPreviousDescriptor(t *testing.T) {
	before := desctest.First(9, 9)
	left := desc.Clone(before)
	left.End, left.Generation = []byte("k"), before.Generation+1
	c := route.NewCache(10)
	c.Put(before)
	if got := c.WithNeighbors([]*metapb.RangeDescriptor{left}); len(got) != 1 {
		t.Fatalf("got %d descriptors: %v", len(got), got)
	}
}

// TestLookupContinuesInNextIndexRange: the descriptor of a key's range may be in a later range of the index than the
// one that covers the key's index position.
func TestLookupContinuesInNextIndexRange(t *testing.T) {
	parse := func(s string) *metapb.RangeDescriptor {
		d, err := desctest.Parse(s)
		if err != nil {
			t.Fatal(err)
		}
		return d
	}
	cut := route.IndexKey(9, []byte("k5"))
	left, right := parse("r2 meta [-∞, +∞) gen 2: 1@n1 next 2"), parse("r5 meta [-∞, +∞) gen 2: 1@n1 next 2")
	left.End, right.Start = cut, cut
	wanted := parse("r10 ks9 [k1, +∞) gen 3: 1@n1 next 2")
	c := route.NewCache(10)
	c.Put(left)
	c.Put(right)

	l := route.NewLookup(c, 9, []byte("k3"))
	q := l.Next().Index
	if q == nil || q.Range != left || !bytes.Equal(q.End, cut) {
		t.Fatalf("first request: got %+v, want a read of r2 up to its end", q)
	}
	l.Learn()
	q = l.Next().Index
	if q == nil || q.Range != right || !bytes.Equal(q.Start, cut) {
		t.Fatalf("second request: got %+v, want a read of r5 from its start", q)
	}
	l.Learn(wanted)
	if got := l.Next().Found; got != wanted {
		t.Errorf("got %s, want %s", desc.Format(got), desc.Format(wanted))
	}
}
