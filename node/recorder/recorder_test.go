package recorder

import (
	"bytes"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"slices"
	"testing"
)

const testBytes = 4096

func open(path string) *Recorder {
	return Open(Config{Path: path, MaxBytes: testBytes, Logger: slog.New(slog.DiscardHandler)})
}

// run appends records during one run of a node. Their times count from 0.
func run(path string, texts ...string) *Recorder {
	r := open(path)
	defer r.Close()
	for i, text := range texts {
		r.Append(int64(i), []byte(text))
	}
	return r
}

func read(r *Recorder, from, to int64) (out string) {
	for record := range r.Read(from, to) {
		out += string(record.Data)
	}
	return out
}

func TestReadSelectsByTime(t *testing.T) {
	if got := read(run(filepath.Join(t.TempDir(), "f"), "a", "b", "c", "d"), 1, 2); got != "bc" {
		t.Errorf("got %q, want bc", got)
	}
}

func TestTornWriteLosesOnlyTheTail(t *testing.T) {
	path := filepath.Join(t.TempDir(), "f")
	whole := appendRecord(appendRecord(nil, Record{1, []byte("a")}), Record{2, []byte("b")})
	for cut := len(whole) / 2; cut < len(whole); cut++ {
		for _, zeros := range []int{0, 64} {
			if err := os.WriteFile(path, slices.Concat(whole[:cut], make([]byte, zeros)), 0o600); err != nil {
				t.Fatal(err)
			}
			if got := read(run(path, "c"), 0, 9); got != "ac" {
				t.Fatalf("cut at %d, %d zeros: got %q, want ac", cut, zeros, got)
			}
		}
	}
}

func TestFilesAreBoundedAndKeepTheLatest(t *testing.T) {
	r := open(filepath.Join(t.TempDir(), "f"))
	defer r.Close()
	for i := range int64(500) {
		r.Append(i, []byte("0123456789"))
		var times []int64
		for record := range r.Read(0, math.MaxInt64) {
			times = append(times, record.UnixMicros)
		}
		const each = headerBytes + 10
		if n := int64(len(times)); n*each > testBytes || n < min(i+1, testBytes/2/each) ||
			times[0] != i+1-n || times[n-1] != i {
			t.Fatalf("after record %d: got %v, want the latest ones, filling half to all of %d bytes",
				i, times, testBytes)
		}
	}
}

func TestAppendDropsWhileTheDiskHangs(t *testing.T) {
	r := open(filepath.Join(t.TempDir(), "f"))
	r.diskMu.Lock()
	for range 10_000 {
		r.Append(0, []byte("a"))
	}
	r.diskMu.Unlock()
	r.Close()
	const fit = testBytes / 4 / (headerBytes + 1)
	if kept := len(read(r, 0, 0)); kept != fit || r.Dropped() != 10_000-fit {
		t.Errorf("got %d kept and %d dropped, want %d and the rest", kept, r.Dropped(), fit)
	}
}

func TestRecordingResumesAfterTheFileWasLost(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "store")
	r := open(filepath.Join(dir, "f"))
	defer r.Close()
	for i := range uint64(2) {
		r.Append(0, []byte("lost"))
		if got := read(r, 0, 0); got != "" || r.Dropped() != i+1 {
			t.Fatalf("without a directory: got %q and %d dropped, want nothing and %d", got, r.Dropped(), i+1)
		}
		if err := os.Mkdir(dir, 0o700); err != nil {
			t.Fatal(err)
		}
		r.Append(0, []byte("kept"))
		if got := read(r, 0, 0); got != "kept" {
			t.Fatalf("got %q, want kept", got)
		}
		if err := os.RemoveAll(dir); err != nil {
			t.Fatal(err)
		}
	}
}

// The decoder accepts only what the encoder writes.
func FuzzDecode(f *testing.F) {
	f.Add(appendRecord(appendRecord(nil, Record{1, []byte("a")}), Record{-1, nil}))
	f.Add(make([]byte, 2*headerBytes))
	f.Fuzz(func(t *testing.T, file []byte) {
		var again []byte
		for record := range decode(bytes.NewReader(file), testBytes) {
			again = appendRecord(again, record)
		}
		if !bytes.HasPrefix(file, again) {
			t.Fatalf("got the records %x, want a prefix of %x", again, file)
		}
	})
}
