package enginetest

import (
	"bytes"
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/cairndb/cairn/kv/engine"
)

// writeTable writes a table and returns its path. The operation "k=v" sets a key, and "-[a,b)" deletes a span.
func writeTable(t *testing.T, e engine.Engine, name string, ops ...string) string {
	t.Helper()
	path := filepath.Join(e.StagingDir(), "test", name)
	f, err := e.CreateFile(path)
	must(t, err)
	tw, err := e.NewTable(f, 0 /* the store's format */)
	must(t, err)
	for _, o := range ops {
		if strings.HasPrefix(o, "-[") {
			start, end, _ := strings.Cut(strings.TrimSuffix(o[2:], ")"), ",")
			must(t, tw.DeleteRange([]byte(start), []byte(end)))
			continue
		}
		k, v, _ := strings.Cut(o, "=")
		must(t, tw.Set([]byte(k), []byte(v)))
	}
	must(t, tw.Close())
	return path
}

func testTables(t *testing.T, e engine.Engine) {
	write(t, e, synced, "a1=old", "a2=old", "b1=old", "b2=old", "c1=old", "d1=old", "z=old")
	write(t, e, unsynced, "a3=old") // not synced, not flushed
	local := writeTable(t, e, "0", "-[a,b)", "a2=new", "a9=new")
	one, two := writeTable(t, e, "1", "b5=new"), writeTable(t, e, "2", "c2=new", "c3=new")
	must(t, e.Ingest([]string{local, one, two}, engine.Span{Start: []byte("b"), End: []byte("d")}))
	wantDump(t, e, "a2=new a9=new b5=new c2=new c3=new d1=old z=old")
	write(t, e, synced, "a2=newer")
	wantDump(t, e, "a2=newer a9=new b5=new c2=new c3=new d1=old z=old")
	must(t, e.RemoveAll(filepath.Join(e.StagingDir(), "test")))
}

func testBadTable(t *testing.T, e engine.Engine) {
	write(t, e, synced, "a=1", "b=2")
	good := writeTable(t, e, "0", "b=new")
	bad := filepath.Join(e.StagingDir(), "test", "bad")
	f, err := e.CreateFile(bad)
	must(t, err)
	_, err = f.Write([]byte("this is no table of any engine"))
	must(t, err)
	must(t, f.Close())
	must(t, e.CheckTable(good))
	if err := e.CheckTable(bad); err == nil {
		t.Error("CheckTable accepted a file that is not a table")
	}
	if err := e.Ingest([]string{good, bad}, engine.Span{Start: []byte("a"), End: []byte("z")}); err == nil {
		t.Error("Ingest accepted a file that is not a table")
	}
	missing := filepath.Join(e.StagingDir(), "test", "absent")
	if err := e.Ingest([]string{good, missing}, engine.Span{Start: []byte("a"), End: []byte("z")}); err == nil {
		t.Error("Ingest accepted a missing file")
	}
	wantDump(t, e, "a=1 b=2")
}

func testExciseOnly(t *testing.T, e engine.Engine) {
	write(t, e, synced, "a=1", "b=2", "c=3")
	must(t, e.Flush())
	write(t, e, unsynced, "b2=4", "d=5")
	must(t, e.Ingest(nil, engine.Span{Start: []byte("b"), End: []byte("d")}))
	wantDump(t, e, "a=1 d=5")
	empty := writeTable(t, e, "empty")
	must(t, e.Ingest([]string{empty}, engine.Span{Start: []byte("d"), End: []byte("e")}))
	wantDump(t, e, "a=1")
}

// testIngestUnderViews checks that older snapshots and iterators keep excised keys, on disk or in memory: an incoming
// range snapshot must not affect one that is being sent.
func testIngestUnderViews(t *testing.T, e engine.Engine) {
	write(t, e, synced, "a=1", "b1=2")
	must(t, e.Flush())
	onDisk := e.NewSnapshot()
	defer onDisk.Close()
	write(t, e, synced, "b2=3", "c=4")
	inMemory := e.NewSnapshot()
	defer inMemory.Close()
	it, err := inMemory.NewIter(engine.IterOptions{Lower: allKeys.Start, Upper: allKeys.End})
	must(t, err)
	defer it.Close()
	write(t, e, unsynced, "b3=5")
	for i := range 3 {
		set := fmt.Sprintf("b9=%d", i)
		must(t, e.Ingest([]string{writeTable(t, e, "t", set)}, engine.Span{Start: []byte("b"), End: []byte("c")}))
		wantDump(t, e, "a=1 "+set+" c=4")
		wantDump(t, onDisk, "a=1 b1=2")
		wantDump(t, inMemory, "a=1 b1=2 b2=3 c=4")
		must(t, e.Flush())
	}
	var seen []string
	for ok := it.First(); ok; ok = it.Next() {
		seen = append(seen, string(it.Key()))
	}
	must(t, it.Error())
	if got := strings.Join(seen, " "); got != "a b1 b2 c" {
		t.Errorf("keys of the snapshot's iterator: got %q, want \"a b1 b2 c\"", got)
	}
	if v, err := onDisk.Get([]byte("b1")); err != nil || string(v) != "2" {
		t.Errorf("Get from the snapshot: got %q, error %v, want 2", v, err)
	}
}

func testOverlap(t *testing.T, e engine.Engine) {
	write(t, e, synced, "a=1", "b=2")
	span := engine.Span{Start: []byte("a"), End: []byte("z")}
	for _, two := range [][2][]string{
		{{"b=x", "d=x"}, {"c=y"}},
		{{"-[b,d)", "b=x"}, {"c=y"}},
		{{"b=x"}, {"b=y"}},
	} {
		one, other := writeTable(t, e, "1", two[0]...), writeTable(t, e, "2", two[1]...)
		if err := e.Ingest([]string{one, other}, span); err == nil {
			t.Errorf("Ingest of overlapping tables succeeded: %v", two)
		}
		wantDump(t, e, "a=1 b=2")
	}
	touching := []string{writeTable(t, e, "1", "-[b,c)", "b=x"), writeTable(t, e, "2", "c=y")}
	must(t, e.Ingest(touching, span))
	wantDump(t, e, "b=x c=y")
}

func testKeysOutOfOrder(t *testing.T, e engine.Engine) {
	for _, ks := range [][]string{{"b", "a"}, {"a", "a"}} {
		f, err := e.CreateFile(filepath.Join(e.StagingDir(), "disorder"))
		must(t, err)
		tw, err := e.NewTable(f, 0 /* the store's format */)
		must(t, err)
		must(t, tw.Set([]byte(ks[0]), nil))
		err = tw.Set([]byte(ks[1]), nil)
		if closed := tw.Close(); err == nil && closed == nil {
			t.Errorf("a table with keys in the wrong order was written: %v", ks)
		}
	}
}

func testFiles(t *testing.T, e engine.Engine) {
	dir := filepath.Join(e.StagingDir(), "in")
	path := filepath.Join(dir, "f")
	f, err := e.CreateFile(path)
	must(t, err)
	_, err = f.Write([]byte("hello "))
	must(t, err)
	_, err = f.WriteAt([]byte("world"), 6)
	must(t, err)
	must(t, f.Sync())
	must(t, f.Close())
	f, err = e.OpenFile(path)
	must(t, err)
	size, err := f.Size()
	must(t, err)
	got := make([]byte, size)
	_, err = f.ReadAt(got, 0)
	must(t, err)
	if !bytes.Equal(got, []byte("hello world")) {
		t.Errorf("got content %q, want \"hello world\"", got)
	}
	if n, err := f.ReadAt(got, 6); n != 5 || err != io.EOF {
		t.Errorf("ReadAt beyond the end: got %d bytes, error %v, want 5 bytes and EOF", n, err)
	}
	must(t, f.Close())
	must(t, e.RemoveAll(dir))
	must(t, e.RemoveAll(dir)) // succeeds without the directory
	if _, err := e.OpenFile(path); err == nil {
		t.Error("OpenFile of a removed file succeeded")
	}
	for _, outside := range []string{filepath.Dir(e.StagingDir()), e.StagingDir() + "/../x"} {
		if err := e.RemoveAll(outside); err == nil {
			t.Errorf("RemoveAll of %s, outside the staging directory, succeeded", outside)
		}
	}
}

// testSnapshotsDuringIngests checks that a snapshot made during an ingestion sees all of it or nothing.
func testSnapshotsDuringIngests(t *testing.T, e engine.Engine) {
	write(t, e, synced, "a=1", "b=0")
	stop := make(chan struct{})
	var makers sync.WaitGroup
	for range 4 {
		makers.Go(func() {
			for {
				select {
				case <-stop:
					return
				default:
				}
				s := e.NewSnapshot()
				if _, err := s.Get([]byte("b")); err != nil {
					t.Errorf("a snapshot lacks a key that always exists: %v", err)
				}
				_ = s.Close()
			}
		})
	}
	for i := range 100 {
		path := writeTable(t, e, "t", fmt.Sprintf("b=%d", i))
		must(t, e.Ingest([]string{path}, engine.Span{Start: []byte("b"), End: []byte("c")}))
		write(t, e, unsynced, fmt.Sprintf("b1=%d", i))
	}
	close(stop)
	makers.Wait()
	wantDump(t, e, "a=1 b=99 b1=99")
}

// testSnapshotsOfTables checks that a snapshot keeps excised keys even if all data was ingested, so that no memtable
// has to be flushed.
func testSnapshotsOfTables(t *testing.T, e engine.Engine) {
	span := engine.Span{Start: []byte("b"), End: []byte("c")}
	for i := range 4 {
		must(t, e.Ingest([]string{writeTable(t, e, "t", fmt.Sprintf("b=%d", i))}, span))
		s := e.NewSnapshot()
		must(t, e.Ingest([]string{writeTable(t, e, "t", "b=new")}, span))
		if v, err := s.Get([]byte("b")); err != nil || string(v) != fmt.Sprint(i) {
			t.Errorf("Get from the snapshot: got %q, error %v, want %d", v, err, i)
		}
		must(t, s.Close())
	}
	wantDump(t, e, "b=new")
}
