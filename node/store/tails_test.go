package store

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/raftgroup"
)

// logWorld makes the appends of a loop itself, and compares the stored logs with a model.
type logWorld struct {
	t       *testing.T
	rand    *base.Rand
	eng     *engine.Mem
	stepped *Stepped
	worker  *worker
	term    uint64
	logs    [3]modelLog

	segmentBytes int
}

type modelLog struct {
	truncated uint64
	terms     map[uint64]uint64   // by index
	synced    uint64              // entries up to here must survive a crash
	since     []map[uint64]uint64 // all states since the last sync
}

func (m *modelLog) last() uint64 { return m.truncated + uint64(len(m.terms)) }

func (x *logWorld) start() {
	s, err := New(Config{
		Engine: x.eng, Node: 1, Incarnation: 1, Loops: 1, Seed: x.rand.Uint64(), SegmentBytes: x.segmentBytes,
		OnFatal: func(err error) { x.t.Error(err) },
	})
	must(x.t, err)
	x.stepped = &Stepped{store: s, wake: make([]base.Instant, 1)}
	s.exec, x.worker = x.stepped, s.workers[0]
	_, err = s.open(nil) // the loop stays empty, and so truncates nothing
	must(x.t, err)
	x.pass()
}

func (x *logWorld) pass() {
	_, err := x.worker.pass(nil)
	must(x.t, err)
}

// append appends to a log, or overwrites its end in a new term.
func (x *logWorld) append(id base.RangeID, overwrite bool) {
	m := &x.logs[id]
	a, first := raftgroup.Append{Range: id, OldLast: m.last()}, m.last()+1
	if overwrite {
		x.term++
		first -= uint64(x.rand.Int63n(int64(len(m.terms) + 1)))
		maps.DeleteFunc(m.terms, func(index, _ uint64) bool { return index >= first })
	}
	m.synced = min(m.synced, first-1)
	if m.terms[first-1] != x.term {
		a.HardState = &raftpb.HardState{Term: new(x.term), Commit: new(first)}
	}
	for i := range uint64(1 + x.rand.Int63n(3)) {
		m.terms[first+i] = x.term
		a.Entries = append(a.Entries, &raftpb.Entry{
			Index: new(first + i),
			Term:  new(x.term),
			Data:  fmt.Append(nil, id, first+i, x.term),
		})
	}
	m.since = append(m.since, maps.Clone(m.terms))
	must(x.t, x.worker.append(1, []raftgroup.Append{a}))
}

func (x *logWorld) truncate(id base.RangeID) {
	m := &x.logs[id]
	if to := m.truncated + uint64(x.rand.Int63n(int64(m.synced-m.truncated+1))); to > m.truncated {
		must(x.t, x.worker.append(1, []raftgroup.Append{
			{Range: id, OldFirst: m.truncated + 1, Truncate: &raftgroup.TruncatedState{Index: to, Term: m.terms[to]}},
		}))
		m.truncated = to
		maps.DeleteFunc(m.terms, func(index, _ uint64) bool { return index <= to })
	}
}

// replace destroys a replica, and creates one whose log starts at the same index as that of the first.
func (x *logWorld) replace(id base.RangeID) {
	must(x.t, x.worker.append(1, []raftgroup.Append{{Range: id, Destroy: 1}}))
	b := x.eng.NewBatch()
	must(x.t, writeReplica(b, id, 1, apply.InitialIndex, apply.InitialTerm))
	must(x.t, commitSync(b))
	x.logs[id] = modelLog{
		truncated: apply.InitialIndex,
		synced:    apply.InitialIndex,
		terms:     map[uint64]uint64{},
		since:     []map[uint64]uint64{{}},
	}
}

func (x *logWorld) sync() {
	for _, y := range x.stepped.TakeSyncs() {
		if y.wait != nil {
			must(x.t, y.wait())
		}
	}
	for i := range x.logs {
		m := &x.logs[i]
		m.synced, m.since = m.last(), []map[uint64]uint64{maps.Clone(m.terms)}
	}
}

// stored reads a whole log, and checks its entries against the HardState.
func (x *logWorld) stored(id base.RangeID) (m modelLog) {
	logs := &logStore{eng: x.eng, tails: x.worker.tails}
	l, err := logs.Load(id)
	must(x.t, err)
	entries, err := logs.readEntries(id, l.Truncated.Index+1, l.LastIndex+1, math.MaxUint64, 0, nil)
	must(x.t, err)
	m = modelLog{truncated: l.Truncated.Index, synced: l.LastIndex, terms: map[uint64]uint64{}}
	for _, e := range entries {
		m.terms[e.GetIndex()] = e.GetTerm()
		if string(e.Data) != fmt.Sprint(id, e.GetIndex(), e.GetTerm()) ||
			e.GetTerm() > l.HardState.GetTerm() {
			x.t.Fatalf("%s: got the entry %v with the HardState %v", id, e, l.HardState)
		}
	}
	if l.HardState.GetCommit() > l.LastIndex {
		x.t.Fatalf("%s: the commit index %d is beyond the last entry, %d", id, l.HardState.GetCommit(), l.LastIndex)
	}
	m.since = []map[uint64]uint64{maps.Clone(m.terms)}
	return m
}

// crash checks that each log keeps its synced entries, and is a prefix of what it was at some time since the last sync.
func (x *logWorld) crash() {
	x.eng = x.eng.Crash(int(x.rand.Int63n(int64(x.eng.Unsynced() + 1))))
	x.stepped.Stop()
	x.start()
	for i, want := range x.logs {
		got := x.stored(base.RangeID(i))
		isPrefixOf := func(terms map[uint64]uint64) bool {
			for index := want.truncated + 1; index <= got.last(); index++ {
				if got.terms[index] != terms[index] {
					return false
				}
			}
			return true
		}
		if got.last() < want.synced || !slices.ContainsFunc(want.since, isPrefixOf) {
			x.t.Fatalf("log %d after a crash: got %v, want a prefix of one of %v, at least up to %d",
				i, got.terms, want.since, want.synced)
		}
		x.logs[i] = got
	}
}

// The engine and the segments lose their unsynced writes independently, and the logs move from the one to the other and
// back.
func TestLogsSurviveCrashes(t *testing.T) {
	for seed := range uint64(150) {
		x := &logWorld{t: t, rand: base.NewRand(seed), eng: engine.NewMem(), term: apply.InitialTerm, segmentBytes: 80}
		x.start()
		for id := range base.RangeID(3) {
			x.replace(id)
		}
		for range 300 {
			x.step()
		}
		if files, _ := x.eng.Segments().List(); len(files) == 0 || files[0] <= 1 {
			t.Fatalf("seed %d: got the segments %v, want that some were released", seed, files)
		}
		x.stepped.Stop()
	}
}

func (x *logWorld) step() {
	switch id, n := base.RangeID(x.rand.Int63n(3)), x.rand.Int63n(100); {
	case n < 40:
		x.append(id, n < 8)
	case n < 44:
		x.truncate(id)
	case n < 46:
		x.replace(id)
	case n < 56:
		x.sync()
	case n < 60:
		must(x.t, x.worker.store.log.Sync(x.worker.store.log.Durable()+1)) // as another loop's syncer would
	case n < 65:
		x.crash()
	case n < 68:
		if got := x.stored(id); !maps.Equal(got.terms, x.logs[id].terms) {
			x.t.Fatalf("%s: got %v, want %v", id, got.terms, x.logs[id].terms)
		}
	default:
		x.pass()
	}
}

// A split is applied without a sync. If the replica knew the leader's term before, its first entries come without a
// HardState.
func TestFirstEntriesWaitForTheSplit(t *testing.T) {
	x := &logWorld{t: t, rand: base.NewRand(1), eng: engine.NewMem(), term: apply.InitialTerm, segmentBytes: 4096}
	x.start()
	x.replace(0)
	x.append(0, false) // creates the segment, which syncs the engine
	x.sync()
	b := x.eng.NewBatch()
	must(t, writeReplica(b, 7, 1, apply.InitialIndex, apply.InitialTerm))
	must(t, b.CommitNoSync())
	first := &raftpb.Entry{Index: new(uint64(apply.InitialIndex + 1)), Term: new(uint64(apply.InitialTerm))}
	must(t, x.worker.append(1, []raftgroup.Append{
		{Range: 7, OldLast: apply.InitialIndex, Entries: []*raftpb.Entry{first}},
	}))
	x.sync()
	x.stepped.Stop()
	tails, err := ReadTails(x.eng.Crash(0))
	must(t, err)
	must(t, tails.Close())
}

// A replica whose applied index was lost must not campaign in a configuration that is two changes old.
func TestLoadCommitsAllButTheLastConfChange(t *testing.T) {
	const normal, change = raftpb.EntryNormal, raftpb.EntryConfChangeV2
	eng := engine.NewMem()
	b := eng.NewBatch()
	must(t, WriteReplica(b, simDescriptor(7), 1))
	ap := &raftgroup.Append{Range: 7}
	for i, kind := range []raftpb.EntryType{normal, change, normal, change, normal} {
		ap.Entries = append(ap.Entries, &raftpb.Entry{
			Index: new(uint64(apply.InitialIndex + 1 + i)),
			Term:  new(uint64(apply.InitialTerm)),
			Type:  kind.Enum(),
		})
	}
	must(t, (&appender{}).writeEntries(b, ap.Range, ap.Entries))
	must(t, commitSync(b))
	if l, err := (&logStore{eng: eng}).Load(7); err != nil || l.HardState.GetCommit() != apply.InitialIndex+2 {
		t.Errorf("got the commit index %d, error %v; want %d", l.HardState.GetCommit(), err, apply.InitialIndex+2)
	}
}

func FuzzDecodeRecord(f *testing.F) {
	f.Add(appendRecord(nil, 7, []*raftpb.Entry{
		{Index: new(uint64(11)), Term: new(uint64(5)), Data: []byte("a")},
		{Type: raftpb.EntryConfChangeV2.Enum()},
	}))
	f.Fuzz(func(t *testing.T, raw []byte) {
		id, entries, err := DecodeRecord(raw)
		if err != nil {
			return
		}
		id2, again, err := DecodeRecord(appendRecord(nil, id, entries))
		if err != nil || id2 != id ||
			!slices.EqualFunc(entries, again, func(a, b *raftpb.Entry) bool { return proto.Equal(a, b) }) {
			t.Fatalf("%s %v: got %s %v, error %v after encoding it again", id, entries, id2, again, err)
		}
	})
}
