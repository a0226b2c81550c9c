package events

import (
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
)

func open(path string, start base.Incarnation) *Log {
	now := int64(0)
	return Open(Config{
		Path:        path,
		Node:        1,
		Incarnation: start,
		UnixMicros:  func() int64 { now++; return now },
		Logger:      slog.New(slog.DiscardHandler),
	})
}

// run records events during one run of a node.
func run(path string, start base.Incarnation, texts ...string) *Log {
	l := open(path, start)
	l.Start()
	defer l.Stop()
	for _, text := range texts {
		l.Record(&clusterpb.Event{Message: text})
	}
	return l
}

func messages(l *Log, f *clusterpb.Filter, after uint64) (out string) {
	events, _ := l.Read(f, after)
	for _, e := range events {
		out += e.Message
	}
	return out
}

func TestTornWriteLosesOnlyTheTail(t *testing.T) {
	path := filepath.Join(t.TempDir(), "events")
	_, cursor := run(path, 1, "a", "b").Read(nil, 0)
	whole, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for cut := len(whole) / 2; cut < len(whole); cut++ {
		for _, zeros := range []int{0, 64} {
			if err := os.WriteFile(path, slices.Concat(whole[:cut], make([]byte, zeros)), 0o600); err != nil {
				t.Fatal(err)
			}
			run(path, 2, "c")
			l := open(path, 3)
			if all, unseen := messages(l, nil, 0), messages(l, nil, cursor); all != "ac" || unseen != "c" {
				t.Fatalf("cut at %d, %d zeros: got %q, and %q after the cursor; want ac and c", cut, zeros, all, unseen)
			}
		}
	}
}

func TestFileIsBounded(t *testing.T) {
	path := filepath.Join(t.TempDir(), "events")
	for i, text := range []string{"a", "b", "c"} {
		run(path, base.Incarnation(i), slices.Repeat([]string{text}, MaxEvents-1)...)
	}
	l := open(path, 3)
	if got := messages(l, nil, 0); l.files[auditTrack].records > 2*MaxEvents ||
		got != "b"+strings.Repeat("c", MaxEvents-1) {
		t.Errorf("got %d records and %d events (%.5s), want at most %d and the latest %d",
			l.files[auditTrack].records, len(got), got, 2*MaxEvents, MaxEvents)
	}
}

// Endurance runs subtract Bytes from the heap. If it were too high, it would hide a leak.
func TestBytesIsCloseToTheHeap(t *testing.T) {
	heap := func() int64 {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc)
	}
	l, before := open(filepath.Join(t.TempDir(), "events"), 1), heap()
	for i := range MaxEvents {
		l.Record(&clusterpb.Event{Message: strings.Repeat("x", 20+i%80)})
	}
	if used, got := heap()-before, l.Bytes(); got < used*9/10 || got > used*11/10 {
		t.Errorf("Bytes() = %d, want %d ± 10 %%", got, used)
	}
}

func TestFloodDoesNotDisplaceOtherKinds(t *testing.T) {
	path := filepath.Join(t.TempDir(), "events")
	l := open(path, 1)
	l.Record(&clusterpb.Event{Kind: clusterpb.Kind_KIND_HEALTH, Message: "a"})
	l.Record(&clusterpb.Event{Kind: clusterpb.Kind_KIND_CALLED, Message: "b"})
	for range 2 * MaxEvents {
		l.Record(&clusterpb.Event{Kind: clusterpb.Kind_KIND_PLACEMENT, Message: "c"})
	}
	l.Start()
	l.Stop()
	if got := messages(open(path, 2), nil, 0); got != "ab"+strings.Repeat("c", MaxEvents) {
		t.Errorf("got %d events (%.5s), want a, b and %d times c", len(got), got, MaxEvents)
	}
}

func TestRecordDoesNotNeedTheDisk(t *testing.T) {
	l := open(filepath.Join(t.TempDir(), "missing", "events"), 1)
	for range 2 * MaxEvents { // the writer does not run, as if its disk hung
		l.Record(&clusterpb.Event{Message: "a"})
	}
	l.Start()
	l.Stop()
	if got := len(messages(l, nil, 0)); got != MaxEvents {
		t.Errorf("got %d events, want %d", got, MaxEvents)
	}
}

func TestInvalidTextIsStored(t *testing.T) {
	path := filepath.Join(t.TempDir(), "events")
	run(path, 1, "\xff"+strings.Repeat("é", maxText))
	if got, want := messages(open(path, 2), nil, 0), "?"+strings.Repeat("é", maxText/2-1)+"?"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestFilter(t *testing.T) {
	l := open(filepath.Join(t.TempDir(), "events"), 1)
	l.Record(&clusterpb.Event{Message: "a", Group: "orders", Shard: proto.Uint32(0), PeerNodeId: 2})
	l.Record(&clusterpb.Event{Message: "b", Group: "orders", Kind: clusterpb.Kind_KIND_AGENT_DETACHED})
	l.Record(&clusterpb.Event{Message: "c", Group: "users", Shard: proto.Uint32(0)})
	for want, f := range map[string]*clusterpb.Filter{
		"abc": {NodeId: 1},
		"a":   {NodeId: 2},
		"ab":  {Group: "orders"},
		"ac":  {Shard: proto.Uint32(0)},
		"bc":  {SinceUnixMicros: 2},
		"b":   {Kinds: []clusterpb.Kind{clusterpb.Kind_KIND_AGENT_DETACHED}},
		"":    {Group: "users", Shard: proto.Uint32(1)},
	} {
		if got := messages(l, f, 0); got != want {
			t.Errorf("filter %v: got %q, want %q", f, got, want)
		}
	}
}

func FuzzDecode(f *testing.F) {
	seed, err := encode([]*clusterpb.Event{{Seq: 1, Message: "a"}, {Seq: 2, Shard: proto.Uint32(0)}})
	if err != nil {
		f.Fatal(err)
	}
	f.Add(seed)
	f.Fuzz(func(t *testing.T, data []byte) {
		events, _ := decode(data)
		clean, err := encode(events)
		if err != nil {
			t.Fatal(err)
		}
		again, err := decode(clean)
		equal := func(a, b *clusterpb.Event) bool { return proto.Equal(a, b) }
		if err != nil || !slices.EqualFunc(events, again, equal) {
			t.Fatalf("got %v, %v; want %v", again, err, events)
		}
	})
}

func TestDiscardedEventsAreAdmitted(t *testing.T) {
	now := int64(0)
	l := Open(Config{Path: filepath.Join(t.TempDir(), "events"), UnixMicros: func() int64 { return now }})
	record := func(n int) {
		for range n {
			now++
			l.Record(&clusterpb.Event{})
		}
	}
	record(MaxEvents - 1)
	if got := l.DiscardedUntil(0); got != 0 {
		t.Errorf("before the log is full: got %d, want 0", got)
	}
	record(11) // the events 1 to 10 are gone
	if got := l.DiscardedUntil(9); got < 10 {
		t.Errorf("for a reader that lacks the tenth event: got %d, want at least 10", got)
	}
	if got := l.DiscardedUntil(10); got != 0 {
		t.Errorf("for a reader that has it: got %d, want 0", got)
	}
}
