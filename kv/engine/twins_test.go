package engine_test

import (
	"bytes"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"pgregory.net/rapid"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// twins applies the same operations to both engines. All reads must return the same, and a crash of Pebble must leave
// the same data as a crash of Mem with some number of its unsynced batches.
type twins struct {
	disk         *vfs.MemFS
	pebble       *engine.Pebble
	mem          *engine.Mem
	snaps        []snapPair
	pendingSyncs []func() error // the wait functions of the pending synced batches of both engines
	tables       int
}

type snapPair struct{ p, m engine.Snapshot }

var everything = engine.IterOptions{Lower: []byte{0}, Upper: []byte{0xFF}}

func (w *twins) open(t *rapid.T) {
	p, err := engine.OpenPebble(engine.PebbleConfig{Dir: "store", FS: w.disk})
	if err != nil {
		t.Fatal(err)
	}
	w.pebble = p
}

var userKeys = []string{"a", "a\x00", "a\x00\xff", "ab", "b", "c\x00\x01", "d"}

func drawKey(t *rapid.T, label string) []byte {
	k := rapid.SampledFrom(userKeys).Draw(t, label)
	switch rev := rapid.IntRange(-1, 5).Draw(t, label+" revision"); rev {
	case -1:
		return keys.DataPrefix(nil, base.KeyspaceDefault, []byte(k))
	case 0:
		return append([]byte{0x03}, k...)
	default:
		return keys.Data(nil, base.KeyspaceDefault, []byte(k), base.Revision(rev))
	}
}

// drawSpan draws a non-empty span.
func drawSpan(t *rapid.T, draw func(*rapid.T, string) []byte) engine.Span {
	s := engine.Span{Start: draw(t, "start"), End: draw(t, "end")}
	switch bytes.Compare(s.Start, s.End) {
	case 1:
		s.Start, s.End = s.End, s.Start
	case 0:
		s.End = append(slices.Clone(s.End), 0xFF)
	}
	return s
}

func drawPrefix(t *rapid.T, label string) []byte {
	k := drawKey(t, label)
	return k[:keys.Split(k)]
}

// fill writes the same random data to both batches.
func fill(t *rapid.T, most int, ws ...engine.Writer) {
	for range rapid.IntRange(0, most).Draw(t, "writes") {
		kind, k := rapid.IntRange(0, 4).Draw(t, "kind"), drawKey(t, "key")
		v := rapid.SliceOfN(rapid.Byte(), 0, 3).Draw(t, "value")
		var span engine.Span
		if kind == 1 {
			span = drawSpan(t, drawKey)
		}
		for _, w := range ws {
			var err error
			switch kind {
			case 0:
				err = w.Delete(k)
			case 1:
				err = w.DeleteRange(span.Start, span.End)
			default:
				err = w.Set(k, v)
			}
			if err != nil {
				t.Fatal(err)
			}
		}
	}
}

func (w *twins) commit(t *rapid.T, a, b engine.Batch) {
	if !rapid.Bool().Draw(t, "sync") {
		if err := errors.Join(a.CommitNoSync(), b.CommitNoSync(), a.Close(), b.Close()); err != nil {
			t.Fatal(err)
		}
		return
	}
	wa, erra := a.CommitSync()
	wb, errb := b.CommitSync()
	if err := errors.Join(erra, errb); err != nil {
		t.Fatal(err)
	}
	w.pendingSyncs = append(w.pendingSyncs, func() error { return errors.Join(wa(), wb()) })
}

// wait waits for pending syncs. Until then, Mem counts the batch as unsynced, and Pebble may not.
func (w *twins) wait(t *rapid.T) {
	for _, f := range w.pendingSyncs {
		if err := f(); err != nil {
			t.Fatal(err)
		}
	}
	w.pendingSyncs = nil
}

func (w *twins) batch(t *rapid.T) {
	a, b := w.pebble.NewBatch(), w.mem.NewBatch()
	fill(t, 6, a, b)
	w.commit(t, a, b)
}

// indexed reads an indexed batch between its writes, and after a write to the engine.
func (w *twins) indexed(t *rapid.T) {
	a, b := w.pebble.NewIndexedBatch(), w.mem.NewIndexedBatch()
	for i := range rapid.IntRange(1, 3).Draw(t, "rounds") {
		fill(t, 4, a, b)
		if i == 1 {
			w.batch(t)
		}
		compare(t, a, b)
		k := drawKey(t, "get")
		va, erra := a.Get(k)
		vb, errb := b.Get(k)
		if !bytes.Equal(va, vb) || !errors.Is(erra, errb) {
			t.Fatalf("Get(%s): Pebble returned %q, %v; Mem %q, %v", keys.Pretty(k), va, erra, vb, errb)
		}
	}
	if rapid.Bool().Draw(t, "commit") {
		w.commit(t, a, b)
	} else if err := errors.Join(a.Close(), b.Close()); err != nil {
		t.Fatal(err)
	}
}

// compare compares the contents of two readers.
func compare(t *rapid.T, a, b engine.Reader) {
	if x, y := content(t, a), content(t, b); x != y {
		t.Fatalf("Pebble has\n%sMem has\n%s", x, y)
	}
}

// walk moves an iterator of each engine randomly, within random bounds.
func (w *twins) walk(t *rapid.T) {
	span := drawSpan(t, drawKey)
	o := engine.IterOptions{Lower: span.Start, Upper: span.End, Prefix: rapid.Bool().Draw(t, "prefix")}
	a, erra := w.pebble.NewIter(o)
	b, errb := w.mem.NewIter(o)
	if err := errors.Join(erra, errb); err != nil {
		t.Fatal(err)
	}
	moves := []string{"SeekGE", "SeekLT", "First", "Last", "Next", "Prev", "NextPrefix"}
	if o.Prefix {
		moves = []string{"SeekPrefixGE", "Next"}
	}
	positioned, failed, trace := false, false, ""
	for range rapid.IntRange(1, 12).Draw(t, "moves") {
		how := rapid.SampledFrom(moves).Draw(t, "move")
		if !positioned {
			how = moves[0]
		}
		positioned = true
		k := drawKey(t, "at")
		va, vb := move(a, how, k), move(b, how, k)
		trace += fmt.Sprintf("%s(%s) ", how, keys.Pretty(k))
		if (a.Error() == nil) != (b.Error() == nil) {
			t.Fatalf("%s: got error %v from Pebble, %v from Mem", trace, a.Error(), b.Error())
		}
		if a.Error() != nil {
			failed = true
			break
		}
		if va != vb || a.Valid() != va || b.Valid() != vb {
			t.Fatalf("%s: got %v from Pebble, %v from Mem", trace, va, vb)
		}
		if o.Prefix && !va {
			positioned = false
		}
		if !va {
			continue
		}
		x, erra := a.Value()
		y, errb := b.Value()
		if err := errors.Join(erra, errb); err != nil || !bytes.Equal(a.Key(), b.Key()) || !bytes.Equal(x, y) {
			t.Fatalf("%s: got %s=%q from Pebble, %s=%q from Mem, error %v",
				trace, keys.Pretty(a.Key()), x, keys.Pretty(b.Key()), y, err)
		}
	}
	if err := errors.Join(a.Close(), b.Close()); err != nil && !failed { // Close returns Pebble's error again
		t.Fatal(err)
	}
}

func move(it engine.Iterator, how string, k []byte) bool {
	switch how {
	case "SeekGE":
		return it.SeekGE(k)
	case "SeekLT":
		return it.SeekLT(k)
	case "SeekPrefixGE":
		return it.SeekPrefixGE(k)
	case "First":
		return it.First()
	case "Last":
		return it.Last()
	case "Next":
		return it.Next()
	case "Prev":
		return it.Prev()
	}
	return it.NextPrefix()
}

// newer reads with a minimum revision. Data at or above it must be equal, older data may differ.
func (w *twins) newer(t *rapid.T) {
	least := base.Revision(rapid.IntRange(1, 6).Draw(t, "least"))
	var got [2]string
	for i, r := range []engine.Reader{w.pebble, w.mem} {
		o := everything
		o.MinRevision = least
		it, err := r.NewIter(o)
		if err != nil {
			t.Fatal(err)
		}
		for ok := it.First(); ok; ok = it.Next() {
			if rev, ok := keys.DataRevision(it.Key()); ok && rev >= least {
				got[i] += keys.Pretty(it.Key()) + "\n"
			}
		}
		if err := errors.Join(it.Error(), it.Close()); err != nil {
			t.Fatal(err)
		}
	}
	if got[0] != got[1] {
		t.Fatalf("from revision %d on, Pebble has\n%sMem has\n%s", least, got[0], got[1])
	}
}

func (w *twins) snapshot(t *rapid.T) {
	if len(w.snaps) > 2 {
		compare(t, w.snaps[0].p, w.snaps[0].m)
		if err := errors.Join(w.snaps[0].p.Close(), w.snaps[0].m.Close()); err != nil {
			t.Fatal(err)
		}
		w.snaps = w.snaps[1:]
	}
	w.snaps = append(w.snaps, snapPair{w.pebble.NewSnapshot(), w.mem.NewSnapshot()})
}

// ingest ingests up to three tables with disjoint spans, and excises another span.
func (w *twins) ingest(t *rapid.T) {
	cuts := [][]byte{{0}, drawPrefix(t, "cut"), drawPrefix(t, "cut"), {0xFF}}
	slices.SortFunc(cuts, bytes.Compare)
	var pp, mp []string
	for i := range len(cuts) - 1 {
		in := engine.Span{Start: cuts[i], End: cuts[i+1]}
		if bytes.Compare(in.Start, in.End) >= 0 {
			continue
		}
		var dels []engine.Span
		if rapid.Bool().Draw(t, "delete") {
			d := drawSpan(t, drawKey)
			d.Start, d.End = slices.MaxFunc([][]byte{d.Start, in.Start},
				bytes.Compare), slices.MinFunc([][]byte{d.End, in.End}, bytes.Compare)
			if bytes.Compare(d.Start, d.End) < 0 {
				dels = append(dels, d)
			}
		}
		var sets [][]byte
		for range rapid.IntRange(0, 4).Draw(t, "sets") {
			if k := drawKey(t, "key"); bytes.Compare(k, in.Start) >= 0 && bytes.Compare(k, in.End) < 0 {
				sets = append(sets, k)
			}
		}
		slices.SortFunc(sets, bytes.Compare)
		sets = slices.CompactFunc(sets, bytes.Equal)
		w.tables++
		pp, mp = append(pp, writeTable(t, w.pebble, w.tables, dels, sets)), append(mp,
			writeTable(t, w.mem, w.tables, dels, sets))
	}
	excise := drawSpan(t, drawPrefix)
	excise.End = excise.End[:keys.Split(excise.End)]
	if bytes.Compare(excise.Start, excise.End) >= 0 {
		excise = engine.Span{Start: []byte{1}, End: []byte{2}}
	}
	if err := errors.Join(w.pebble.Ingest(pp, excise), w.mem.Ingest(mp, excise)); err != nil {
		t.Fatal(err)
	}
}

func writeTable(t *rapid.T, e engine.Engine, n int, dels []engine.Span, sets [][]byte) string {
	path := filepath.Join(e.StagingDir(), fmt.Sprint(n))
	f, err := e.CreateFile(path)
	if err != nil {
		t.Fatal(err)
	}
	tw, err := e.NewTable(f, 0)
	for _, d := range dels {
		err = errors.Join(err, tw.DeleteRange(d.Start, d.End))
	}
	for _, k := range sets {
		err = errors.Join(err, tw.Set(k, fmt.Append(nil, n)))
	}
	if err := errors.Join(err, tw.Close()); err != nil {
		t.Fatal(err)
	}
	return path
}

func (w *twins) flush(t *rapid.T) {
	if err := errors.Join(w.pebble.Flush(), w.mem.Flush()); err != nil {
		t.Fatal(err)
	}
}

func (w *twins) closeViews(t *rapid.T) {
	for _, s := range w.snaps {
		compare(t, s.p, s.m)
		if err := errors.Join(s.p.Close(), s.m.Close()); err != nil {
			t.Fatal(err)
		}
	}
	w.snaps = nil
}

// reopen closes and reopens both engines, without data loss.
func (w *twins) reopen(t *rapid.T) {
	w.closeViews(t)
	w.wait(t)
	if err := w.pebble.Close(); err != nil {
		t.Fatal(err)
	}
	w.open(t)
	w.mem.SyncTo(w.mem.Unsynced())
	w.mem = w.mem.Crash(0)
}

// crash loses the unsynced data, except what Pebble has written by itself.
func (w *twins) crash(t *rapid.T) {
	image := w.disk.CrashClone(vfs.CrashCloneCfg{})
	w.closeViews(t)
	w.pendingSyncs = nil // whether they were synced is unknown
	if err := w.pebble.Close(); err != nil {
		t.Fatal(err)
	}
	w.disk = image
	w.open(t)
	got := content(t, w.pebble)
	for keep := range w.mem.Unsynced() + 1 {
		if m := w.mem.Crash(keep); content(t, m) == got {
			w.mem = m
			return
		}
	}
	t.Fatalf("after a crash, Pebble has\n%swhich is not a prefix of the commits; synced data:\n%s",
		got, content(t, w.mem.Crash(0)))
}

func (w *twins) check(t *rapid.T) {
	compare(t, w.pebble, w.mem)
	for _, s := range w.snaps {
		compare(t, s.p, s.m)
	}
	w.checkRows(t)
}

// checkRows compares the row cache with Mem, and leaves all rows cached for the next operation.
func (w *twins) checkRows(t *rapid.T) {
	it, err := w.mem.NewIter(everything)
	if err != nil {
		t.Fatal(err)
	}
	defer it.Close()
	for _, k := range userKeys {
		prefix := keys.DataPrefix(nil, base.KeyspaceDefault, []byte(k))
		var wantKey, wantValue []byte
		if it.SeekPrefixGE(prefix) {
			wantKey = it.Key()
			wantValue, _ = it.Value() // never fails in Mem
		}
		key, value, err := w.pebble.Newest(prefix)
		if err != nil || !bytes.Equal(key, wantKey) || !bytes.Equal(value, wantValue) {
			t.Fatalf("Newest(%q): got %q=%q and error %v, want %q=%q", k, key, value, err, wantKey, wantValue)
		}
	}
	w.pebble.AwaitRows()
}

// TestPebbleAndMemAreEquivalent: the same operations on both engines have the same results.
func TestPebbleAndMemAreEquivalent(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		w := &twins{disk: vfs.NewCrashableMem(), mem: engine.NewMem()}
		w.open(rt)
		defer func() {
			for _, s := range w.snaps {
				_ = s.p.Close()
			}
			_ = w.pebble.Close()
		}()
		rt.Repeat(map[string]func(*rapid.T){
			"batch":        w.batch,
			"more batches": w.batch,
			"indexed":      w.indexed,
			"walk":         w.walk,
			"newer":        w.newer,
			"snapshot":     w.snapshot,
			"ingest":       w.ingest,
			"flush":        w.flush,
			"wait":         w.wait,
			"reopen":       w.reopen,
			"crash":        w.crash,
			"":             w.check,
		})
	})
}

// content returns all keys and values of a reader, one per line.
func content(t interface{ Fatal(...any) }, r engine.Reader) string {
	it, err := r.NewIter(everything)
	if err != nil {
		t.Fatal(err)
	}
	var b strings.Builder
	for ok := it.First(); ok; ok = it.Next() {
		v, err := it.Value()
		if err != nil {
			t.Fatal(err)
		}
		fmt.Fprintf(&b, "%s = %q\n", keys.Pretty(it.Key()), v)
	}
	if err := errors.Join(it.Error(), it.Close()); err != nil {
		t.Fatal(err)
	}
	return b.String()
}
