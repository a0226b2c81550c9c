package engine_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// usedStore returns an open store on the real disk that has been restarted, and has tables, a WAL and a segment.
func usedStore(t *testing.T) (p *engine.Pebble, dir string, segment engine.File) {
	t.Helper()
	dir = filepath.Join(t.TempDir(), "store")
	for start := range 2 {
		var err error
		p, err = engine.OpenPebble(engine.PebbleConfig{Dir: dir, OnFatal: func(error) {}})
		check(t, err)
		for i := range 2 {
			set(t, p, fmt.Sprint("key", start, i))
			check(t, p.Flush())
		}
		check(t, syncedWrite(p))
		if start == 0 {
			check(t, p.Close())
		}
	}
	segments := p.Segments()
	segment, err := segments.OpenWritable(0)
	check(t, err)
	check(t, errors.Join(segments.Rename(0, 1), segment.Sync()))
	t.Cleanup(func() { _, _ = segment.Close(), p.Close() }) // the test may have closed them
	return p, dir, segment
}

func syncedWrite(e engine.Engine) error {
	b := e.NewBatch()
	if err := b.Set([]byte("synced"), nil); err != nil {
		return err
	}
	wait, err := b.CommitSync()
	if err != nil {
		return err
	}
	return wait()
}

// newest returns the last of the files that match a pattern.
func newest(t *testing.T, dir, pattern string) string {
	t.Helper()
	names, err := filepath.Glob(filepath.Join(dir, pattern))
	if err != nil || len(names) == 0 {
		t.Fatalf("no file %s: %v", pattern, err)
	}
	return slices.Max(names)
}

func edit(change func([]byte) []byte) func(string) error {
	return func(path string) error {
		data, err := os.ReadFile(path)
		return errors.Join(err, os.WriteFile(path, change(data), 0o644))
	}
}

// TestDamagedStoreIsCorrupt: the store neither opens without some of its data, nor deletes what is left.
func TestDamagedStoreIsCorrupt(t *testing.T) {
	halve := edit(func(b []byte) []byte { return b[:len(b)/2] })
	overwrite := edit(func(b []byte) []byte { return bytes.Repeat([]byte("x"), len(b)) })
	flip := func(percent int) func(string) error {
		return edit(func(b []byte) []byte { b[len(b)*percent/100] ^= 1; return b })
	}
	for _, c := range []struct {
		name, pattern string
		damage        func(path string) error
	}{
		{"manifest missing", "MANIFEST-*", os.Remove},
		{"manifest overwritten", "MANIFEST-*", overwrite},
		{"manifest truncated", "MANIFEST-*", halve},
		{"manifest damaged in the middle", "MANIFEST-*", flip(50)},
		{"manifest damaged at the end", "MANIFEST-*", flip(99)},
		{"manifest marker missing", "marker.manifest.*", os.Remove},
		{"format marker missing", "marker.format-version.*", os.Remove},
		{"options overwritten", "OPTIONS-*", overwrite},
		{"table missing", "*.sst", os.Remove},
		{"table truncated", "*.sst", halve},
		{"WAL missing", "*.log", os.Remove},
	} {
		t.Run(c.name, func(t *testing.T) {
			p, dir, _ := usedStore(t)
			check(t, p.Close())
			check(t, c.damage(newest(t, dir, c.pattern)))
			before, _ := filepath.Glob(filepath.Join(dir, "*.sst"))
			p, err := engine.OpenPebble(engine.PebbleConfig{Dir: dir, OnFatal: func(error) {}})
			if err == nil {
				check(t, p.Close())
			}
			if _, corrupt := errors.AsType[*base.Corruption](err); !corrupt {
				t.Errorf("OpenPebble: got error %v, want corruption", err)
			}
			if after, _ := filepath.Glob(filepath.Join(dir, "*.sst")); !slices.Equal(after, before) {
				t.Errorf("tables: got %d, want the same %d as before", len(after), len(before))
			}
		})
	}
}

// TestSyncFailsWithoutTheFile: a sync of a file that a restart would not find acknowledges nothing.
func TestSyncFailsWithoutTheFile(t *testing.T) {
	for name, remove := range map[string]func(dir string) error{
		"deleted": os.RemoveAll,
		"renamed": func(dir string) error { return os.Rename(dir, dir+".old") },
		"replaced by a copy": func(dir string) error {
			return errors.Join(os.Rename(dir, dir+".old"), os.CopyFS(dir, os.DirFS(dir+".old")))
		},
	} {
		t.Run(name+"/segment", func(t *testing.T) {
			_, dir, segment := usedStore(t)
			check(t, remove(dir))
			if err := segment.Sync(); !errors.Is(err, engine.ErrFileGone) {
				t.Errorf("got error %v, want ErrFileGone", err)
			}
		})
		t.Run(name+"/WAL", func(t *testing.T) {
			p, dir, _ := usedStore(t)
			check(t, remove(dir))
			if err := syncedWrite(p); !errors.Is(err, engine.ErrFileGone) {
				t.Errorf("got error %v, want ErrFileGone", err)
			}
		})
	}
}

// TestCheckFilesFindsMissingFiles: an idle store stops if a restart would fail, and only then.
func TestCheckFilesFindsMissingFiles(t *testing.T) {
	for pattern, needed := range map[string]bool{
		"MANIFEST-*": true, "marker.manifest.*": true, "*.sst": true, "*.log": true, "raft": true,
		"marker.format-version.*": true,
		"LOCK":                    false, "OPTIONS-*": false, "SYNCED": false, "staging": false,
	} {
		t.Run(pattern, func(t *testing.T) {
			p, dir, _ := usedStore(t)
			// So that no background work is left.
			check(t, p.Compact(t.Context(), engine.Span{Start: []byte("a"), End: []byte("z")}))
			check(t, os.RemoveAll(newest(t, dir, pattern)))
			p.CheckFiles()
			if _, err := p.Get([]byte("synced")); errors.Is(err, engine.ErrFileGone) != needed {
				t.Errorf("got error %v, want ErrFileGone: %t", err, needed)
			}
		})
	}
}

// TestCrashIsNotDamage: a torn record after the synced part of the manifest, and a stale or torn record of the syncs,
// do not keep a store from opening.
func TestCrashIsNotDamage(t *testing.T) {
	p, dir, _ := usedStore(t)
	synced := filepath.Join(dir, "SYNCED")
	stale, err := os.ReadFile(synced)
	check(t, err)
	set(t, p, "later")
	check(t, errors.Join(p.Flush(), p.Close()))
	for _, content := range [][]byte{stale, stale, stale[:9], bytes.Repeat([]byte{1}, len(stale))} {
		check(t, os.WriteFile(synced, content, 0o644))
		check(t, edit(func(b []byte) []byte { return append(b, "torn"...) })(newest(t, dir, "MANIFEST-*")))
		p, err = engine.OpenPebble(engine.PebbleConfig{Dir: dir})
		check(t, err)
		_, err = p.Get([]byte("later"))
		check(t, errors.Join(err, p.Close()))
	}
}

func TestStoreStaysLockedWithoutItsLockFile(t *testing.T) {
	first, dir, _ := usedStore(t)
	check(t, os.Remove(filepath.Join(dir, "LOCK")))
	link := filepath.Join(t.TempDir(), "link") // Pebble would recognize a path that this process has locked
	check(t, os.Symlink(dir, link))
	cfg := engine.PebbleConfig{Dir: link, ReadOnly: true, MustExist: true, OnFatal: func(error) {}}
	if second, err := engine.OpenPebble(cfg); err == nil {
		t.Error("opened a store that is in use, want an error")
		check(t, second.Close())
	}
	check(t, first.Close())
	second, err := engine.OpenPebble(cfg)
	check(t, err)
	check(t, second.Close())
}
