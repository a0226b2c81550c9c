package segments

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/engine/enginetest"
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// numbered returns the n-th record of a test. Some are longer than a block of the disk, so that writes are torn.
func numbered(n int) []byte { return fmt.Appendf(nil, "%d %s", n, strings.Repeat("x", n*n*37%6000)) }

// open opens a log of numbered records, checks that they are consecutive, and returns their numbers.
func open(eng engine.Engine, seed uint64) (l *Log, numbers []int, err error) {
	l, err = Open(Config{Engine: eng, Seed: seed << 32, SegmentBytes: 8 << 10}, func(_ Ref, record []byte) error {
		var n int
		if _, err := fmt.Sscan(string(record), &n); err != nil || !bytes.Equal(record, numbered(n)) {
			return fmt.Errorf("got the record %.20q, which was never appended", record)
		}
		if len(numbers) > 0 && n != numbers[len(numbers)-1]+1 {
			return fmt.Errorf("got record %d after %v", n, numbers)
		}
		numbers = append(numbers, n)
		return nil
	})
	return l, numbers, err
}

// The power fails before each write of a run in which segments are created, released and reused, and keeps any part of
// the unsynced data.
func TestPowerFailureKeepsSyncedRecords(t *testing.T) {
	type image struct {
		disk         *enginetest.Disk
		kept, synced int // the log must have the records (kept, synced]
	}
	var (
		mu     sync.Mutex
		images []image
		now    image
	)
	disk := enginetest.NewDisk(1)
	eng, err := disk.Open()
	must(t, err)
	defer eng.Close()
	l, _, err := open(eng, 1)
	must(t, err)
	disk.BeforeWrite(func() {
		mu.Lock()
		defer mu.Unlock()
		images = append(images, image{disk.Crash([]int{0, 50, 50, 100}[len(images)%4]), now.kept, now.synced})
	})
	lastIn := map[uint64]int{}
	for n := 1; n <= 40; n++ {
		ref := l.Append(numbered(n), nil)
		lastIn[ref.At.Segment()] = n
		if n%3 == 1 {
			continue
		}
		must(t, l.Sync(ref.End()))
		mu.Lock()
		now.synced, now.kept = n, max(now.kept, lastIn[l.ExpiredSegment()])
		mu.Unlock()
		if l.ExpiredSegment() != 0 {
			must(t, l.ReleaseOldest())
		}
	}
	disk.BeforeWrite(nil)
	if files, _ := eng.Segments().List(); now.kept == 0 || len(files) > keepSegments+2 {
		t.Fatalf("got the files %v, with records up to %d released; want a bounded number", files, now.kept)
	}
	for i, img := range images {
		t.Run(fmt.Sprint(i), func(t *testing.T) { checkImage(t, img.disk, img.kept, img.synced) })
	}
}

// checkImage checks that a log has the records (kept, synced], and that it accepts further records.
func checkImage(t *testing.T, disk *enginetest.Disk, kept, synced int) {
	for start := range uint64(2) {
		eng, err := disk.Open()
		must(t, err)
		l, got, err := open(eng, 2+start)
		must(t, err)
		if synced > 0 && (!slices.Contains(got, kept+1) || !slices.Contains(got, synced)) {
			t.Fatalf("start %d: got the records %v, want %d to %d among them", start, got, kept+1, synced)
		}
		synced = slices.Max(append(got, 0)) + 1
		must(t, l.Sync(l.Append(numbered(synced), nil).End()))
		disk = disk.Crash(0)
		must(t, errors.Join(l.Close(), eng.Close()))
	}
}

// filled returns an engine with a log of small records in three segments, one frame for each.
func filled(t *testing.T) (*engine.Mem, *Log, []Ref) {
	eng := engine.NewMem()
	l, err := Open(Config{Engine: eng, SegmentBytes: 100}, nil)
	must(t, err)
	var refs []Ref
	for n := range 9 {
		refs = append(refs, l.Append(fmt.Append(nil, "record ", n), nil))
		must(t, l.Sync(refs[n].End()))
	}
	return eng, l, refs
}

func flip(t *testing.T, eng engine.Engine, at Position) {
	f, err := eng.Segments().OpenWritable(at.Segment())
	must(t, err)
	var b [1]byte
	_, err = f.ReadAt(b[:], int64(at.offset()))
	must(t, err)
	_, err = f.WriteAt([]byte{b[0] ^ 0x10}, int64(at.offset()))
	must(t, errors.Join(err, f.Sync()))
}

func isCorruption(err error) bool {
	var c *base.Corruption
	return errors.As(err, &c)
}

func TestEveryDamagedByteIsNoticed(t *testing.T) {
	whole, _, refs := filled(t)
	lastFrame := refs[len(refs)-2].End()
	for i, ref := range refs {
		from := position(ref.At.Segment(), 0)
		if i > 0 {
			from = max(from, refs[i-1].End())
		}
		for at := from; at < ref.End(); at++ {
			eng, got := whole.Crash(0), 0
			flip(t, eng, at)
			_, err := Open(Config{Engine: eng}, func(Ref, []byte) error { got++; return nil })
			if torn := at >= lastFrame; torn && (err != nil || got != len(refs)-1) || !torn && !isCorruption(err) {
				t.Fatalf("damage at %x, last frame at %x: got %d records and the error %v", at, lastFrame, got, err)
			}
		}
	}
}

// misreadingEngine returns a wrong bit in the first read of a position of the log.
type misreadingEngine struct {
	engine.Engine
	at Position
}

type misreadingDir struct {
	engine.SegmentDir
	at Position
}

type misreadingFile struct {
	engine.File
	offset int64 // -1 after the wrong read
}

func (e misreadingEngine) Segments() engine.SegmentDir {
	return misreadingDir{e.Engine.Segments(), e.at}
}

func (d misreadingDir) Open(n uint64) (engine.File, error) {
	f, err := d.SegmentDir.Open(n)
	if err != nil || n != d.at.Segment() {
		return f, err
	}
	return &misreadingFile{f, int64(d.at.offset())}, nil
}

func (f *misreadingFile) ReadAt(p []byte, offset int64) (int, error) {
	n, err := f.File.ReadAt(p, offset)
	if i := f.offset - offset; i >= 0 && i < int64(n) {
		p[i] ^= 0x10
		f.offset = -1
	}
	return n, err
}

// The last frame is intact on the disk, and may have been acknowledged.
func TestWrongReadIsNotATornWrite(t *testing.T) {
	whole, _, refs := filled(t)
	for at := refs[len(refs)-2].End(); at < refs[len(refs)-1].End(); at++ {
		got := 0
		_, err := Open(Config{Engine: misreadingEngine{whole.Crash(0), at}}, func(Ref, []byte) error {
			got++
			return nil
		})
		if err == nil || isCorruption(err) {
			t.Fatalf("wrong read at %x: got %d of %d records and the error %v, want an I/O error",
				at, got, len(refs), err)
		}
	}
}

func TestReadChecksTheRecord(t *testing.T) {
	eng, l, refs := filled(t)
	flip(t, eng, refs[0].At)
	if _, err := l.Read(refs[0]); !isCorruption(err) {
		t.Errorf("damaged record: got the error %v, want corruption", err)
	}
	if got, err := l.Read(l.Append([]byte("unsynced"), nil)); string(got) != "unsynced" || err != nil {
		t.Errorf("unsynced record: got %q, error %v", got, err)
	}
}

func TestMissingFileIsNoticed(t *testing.T) {
	whole, _, _ := filled(t)
	for n := range uint64(3) {
		eng := whole.Crash(0)
		must(t, eng.Segments().Remove(n+1))
		if _, err := Open(Config{Engine: eng}, func(Ref, []byte) error { return nil }); !isCorruption(err) {
			t.Errorf("without segment %d: got the error %v, want corruption", n+1, err)
		}
	}
}

func TestNothingIsWrittenUnlessPrerequisiteSucceeds(t *testing.T) {
	eng, l, _ := filled(t)
	before, failed := eng.Metrics().BytesWritten, errors.New("the engine's sync failed")
	l.Append([]byte("first"), func() error { return failed })
	if err := l.Sync(l.Append([]byte("second"), nil).End()); !errors.Is(err, failed) ||
		eng.Metrics().BytesWritten != before {
		t.Errorf("got the error %v and %d bytes written, want %v and none",
			err, eng.Metrics().BytesWritten-before, failed)
	}
}

// After a failed write or sync, it is unknown what the file holds.
func TestDiskErrorIsFinal(t *testing.T) {
	for want, fault := range map[string]engine.DiskState{
		"the disk is full":   {Full: true},
		"input/output error": {FailSyncs: true},
	} {
		faults := engine.NewDiskFaults()
		eng, err := engine.OpenPebble(engine.PebbleConfig{Dir: t.TempDir(), Faults: faults, OnFatal: func(error) {}})
		must(t, err)
		l, _, err := open(eng, 1)
		must(t, err)
		must(t, l.Sync(l.Append(numbered(1), nil).End()))
		for _, state := range []engine.DiskState{fault, {}} {
			faults.Set(state)
			if err := l.Sync(l.Append(numbered(2), nil).End()); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("disk %+v: got the error %v, want %q", state, err, want)
			}
		}
		must(t, errors.Join(l.Close(), eng.Close()))
	}
}

func TestConcurrentAppends(t *testing.T) {
	l, _, err := open(engine.NewMem(), 1)
	must(t, err)
	var wg sync.WaitGroup
	for writer := range 4 {
		wg.Go(func() {
			for n := writer; n < 200; n += 4 {
				if got, err := l.Read(l.Append(numbered(n), nil)); err != nil || !bytes.Equal(got, numbered(n)) {
					t.Errorf("record %d: got %.20q, error %v", n, got, err)
				}
			}
		})
	}
	wg.Wait()
}

// The test adds a valid frame header to the input, because a fuzzer would not find a valid checksum.
func FuzzSegment(f *testing.F) {
	f.Add([]byte("\x00\x00\x00\x02ab\x00\x00\x00\x00"), []byte("rest"))
	f.Fuzz(func(t *testing.T, records, rest []byte) {
		frame := append(make([]byte, frameHeaderLen), records...)
		sealFrame(frame, 7)
		eng := engine.NewMem()
		file, err := eng.Segments().OpenWritable(1)
		must(t, err)
		_, err = file.WriteAt(slices.Concat(header{number: 1, salt: 7}.encode(), frame, rest), 0)
		must(t, errors.Join(err, file.Sync()))
		if _, err := Open(Config{Engine: eng}, func(Ref, []byte) error { return nil }); err != nil &&
			!isCorruption(err) {
			t.Fatalf("got the error %v, want corruption or none", err)
		}
	})
}
