package snapfile

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
)

// script is the content of a file as text.
type script []string

func (s *script) add(format string, args ...any) error {
	*s = append(*s, fmt.Sprintf(format, args...))
	return nil
}

// visitor appends everything in a file to the script.
func (s *script) visitor() *Visitor {
	return &Visitor{
		Beginning: func(b *kvpb.Beginning) error { return s.add("cluster %d", b.ClusterId) },
		Keyspace:  func(k *kvpb.Keyspace) error { return s.add("keyspace %s at %d", k.Name, k.Revision) },
		Version: func(v *Version, rec *eval.Record) error {
			return s.add("%q %d %d %q %t", v.Key, v.Revision, rec.Create, rec.Value, rec.Tombstone)
		},
		Leases: func(l *kvpb.Leases) error {
			for _, rec := range l.Leases {
				_ = s.add("lease %x of %d s", uint64(rec.Id), rec.Ttl) // add never fails
			}
			return nil
		},
		KeyspaceEnd: func(e *kvpb.KeyspaceEnd) error { return s.add("compacted %d", e.Compacted) },
		Ending:      func(e *kvpb.Ending) error { return s.add("%d keyspaces", e.Keyspaces) },
	}
}

// version returns a version with an arbitrary record.
func version(key string, rev int64, value string) *Version {
	r := eval.Record{Create: 1, Mod: base.Revision(rev), Version: rev, Value: []byte(value), Tombstone: value == ""}
	if r.Tombstone {
		r.Create, r.Version, r.Value = 0, 0, nil
	}
	return &Version{Key: []byte(key), Revision: r.Mod, Record: eval.AppendRecord(nil, &r)}
}

// sample writes a small file with all kinds of blocks.
func sample(t testing.TB) []byte {
	var buf bytes.Buffer
	w, err := NewWriter(&buf, &kvpb.Beginning{ClusterId: 7, Writer: "test"})
	must(t, err)
	must(t, w.Keyspace(&kvpb.Keyspace{Name: "default", Single: true, Revision: 9}))
	must(t, w.Leases([]*kvpb.LeaseRecord{{Id: 3, Ttl: 10, GrantedRevision: 1}, {Id: -1, Ttl: 60, GrantedRevision: 2}}))
	var e Encoder
	for _, v := range []*Version{
		version("a", 9, "new"), version("a", 3, "old"), version("ab", 5, ""), version("b", 2, "x"),
	} {
		e.Add(v)
	}
	n := e.Count()
	must(t, w.Versions(e.Payload(), uint64(n)))
	e.Add(version("ba", 8, strings.Repeat("long", 50)))
	must(t, w.Versions(e.Payload(), 1))
	must(t, w.EndKeyspace(3))
	must(t, w.Keyspace(&kvpb.Keyspace{Name: "empty", Revision: 1, KeyspaceId: 100}))
	must(t, w.EndKeyspace(-1))
	must(t, w.Close())
	return buf.Bytes()
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestReadWhatWasWritten(t *testing.T) {
	file := sample(t)
	if len(file)%512 != 32 {
		t.Errorf("file has %d bytes, which etcd's client rejects as incomplete", len(file))
	}
	var got script
	s, err := Read(bytes.NewReader(file), got.visitor())
	want := script{
		"cluster 7",
		"keyspace default at 9",
		"lease 3 of 10 s",
		"lease ffffffffffffffff of 60 s",
		`"a" 9 1 "new" false`,
		`"a" 3 1 "old" false`,
		`"ab" 5 0 "" true`,
		`"b" 2 1 "x" false`,
		`"ba" 8 1 "` + strings.Repeat("long", 50) + `" false`,
		"compacted 3",
		"keyspace empty at 1",
		"compacted -1",
		"2 keyspaces",
	}
	if err != nil || s.Bytes != int64(len(file)) || !bytes.HasSuffix(file, s.SHA256[:]) ||
		strings.Join(got, "\n") != strings.Join(want, "\n") {
		t.Errorf("Read: error %v, %d of %d bytes, got\n%s\nwant\n%s",
			err, s.Bytes, len(file), strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
}

// TestFlippedBitsAreDetected flips each bit of a file. Read must reject the file.
func TestFlippedBitsAreDetected(t *testing.T) {
	file := sample(t)
	for i := range file {
		for bit := range 8 {
			file[i] ^= 1 << bit
			_, err := Read(bytes.NewReader(file), &Visitor{})
			var damaged *CorruptError
			var foreign *FormatError
			switch {
			case i < len(magic) && errors.As(err, &foreign):
			case i >= len(magic) && errors.As(err, &damaged):
			default:
				t.Fatalf("bit %d of byte %d flipped: got error %v, want *Damaged or *Foreign", bit, i, err)
			}
			file[i] ^= 1 << bit
		}
	}
}

// TestTruncationIsDetected truncates a file at every position, and appends a byte. Read must reject the file.
func TestTruncationIsDetected(t *testing.T) {
	file := sample(t)
	for n := range file {
		_, err := Read(bytes.NewReader(file[:n]), &Visitor{})
		var damaged *CorruptError
		var foreign *FormatError
		if n < len(magic) && !errors.As(err, &foreign) ||
			n >= len(magic) && (!errors.As(err, &damaged) || damaged.At > int64(n)) {
			t.Fatalf("truncated to %d bytes: got error %v", n, err)
		}
	}
	if _, err := Read(bytes.NewReader(append(file, 0)), &Visitor{}); err == nil ||
		!strings.Contains(err.Error(), fmt.Sprint("at byte ", len(file))) {
		t.Fatalf("with an additional byte: got error %v, want one at the end of the file", err)
	}
}

// TestMissingAndDuplicateBlocksAreDetected: Read detects a valid block that is missing or duplicated.
func TestMissingAndDuplicateBlocksAreDetected(t *testing.T) {
	file := sample(t)
	var at []int // offset of each block
	for i := len(magic); Kind(file[i]) != Ending; i += headerLen + int(file[i+3])<<8 + int(file[i+4]) {
		at = append(at, i)
	}
	for k := range len(at) - 1 {
		block := file[at[k]:at[k+1]]
		lost := append(bytes.Clone(file[:at[k]]), file[at[k+1]:]...)
		doubled := append(append(bytes.Clone(file[:at[k+1]]), block...), file[at[k+1]:]...)
		for what, b := range map[string][]byte{"lost": lost, "doubled": doubled} {
			var damaged *CorruptError
			if _, err := Read(bytes.NewReader(b), &Visitor{}); !errors.As(err, &damaged) || damaged.At < int64(at[k]) {
				t.Errorf("block %d %s: got error %v, want *Damaged at the block", k, what, err)
			}
		}
	}
}

// TestOtherFilesAreForeign: Read distinguishes other files from corrupt snapshots, and recognizes those of etcd.
func TestOtherFilesAreForeign(t *testing.T) {
	bolt := make([]byte, 4096)
	copy(bolt[16:], []byte{0xED, 0xDA, 0x0C, 0xED}) // little-endian
	for want, b := range map[string][]byte{
		"the file is empty":   nil,
		"unknown file format": []byte("hello, world; hello, world"),
		"an etcd snapshot":    bolt,
	} {
		var foreign *FormatError
		if _, err := Read(bytes.NewReader(b), &Visitor{}); !errors.As(err, &foreign) ||
			!strings.Contains(err.Error(), want) {
			t.Errorf("got error %v, want one with %q", err, want)
		}
	}
}

// TestVersionsRoundTrip: EachVersion returns the versions that an Encoder has encoded.
func TestVersionsRoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var e Encoder
		var want []string
		for range rapid.IntRange(0, 50).Draw(t, "versions") {
			v := version(rapid.StringMatching(`[ab]{0,6}`).Draw(t, "key"),
				rapid.Int64Range(2, 1<<62).Draw(t, "rev"), rapid.StringN(0, 9, 9).Draw(t, "value"))
			e.Add(v)
			want = append(want, fmt.Sprintf("%q %d %x", v.Key, v.Revision, v.Record))
		}
		if e.Count() != len(want) {
			t.Fatalf("Count: got %d, want %d", e.Count(), len(want))
		}
		var got []string
		if err := EachVersion(e.Payload(), func(v *Version) error {
			got = append(got, fmt.Sprintf("%q %d %x", v.Key, v.Revision, v.Record))
			return nil
		}); err != nil || strings.Join(got, "\n") != strings.Join(want, "\n") {
			t.Fatalf("error %v\ngot  %v\nwant %v", err, got, want)
		}
	})
}

// FuzzRead: for any input, Read either returns a *CorruptError or *FormatError, or accepts a complete file.
func FuzzRead(f *testing.F) {
	file := sample(f)
	f.Add(file)
	f.Add(file[:len(file)/2])
	f.Add([]byte(magic))
	f.Fuzz(func(t *testing.T, b []byte) {
		var s script
		sum, err := Read(bytes.NewReader(b), s.visitor())
		var damaged *CorruptError
		var foreign *FormatError
		switch {
		case err == nil && (sum.Bytes != int64(len(b)) || len(b)%512 != 32):
			t.Fatalf("Read accepted %d of %d bytes", sum.Bytes, len(b))
		case err != nil && !errors.As(err, &damaged) && !errors.As(err, &foreign):
			t.Fatal(err)
		case damaged != nil && (damaged.At < 0 || damaged.At > int64(len(b))):
			t.Fatalf("got error %v for a file of %d bytes", err, len(b))
		}
	})
}

// FuzzVersions: a payload that EachVersion accepts round-trips.
func FuzzVersions(f *testing.F) {
	var e Encoder
	e.Add(version("key", 7, "value"))
	e.Add(version("key", 3, ""))
	f.Add(e.Payload())
	f.Fuzz(func(t *testing.T, b []byte) {
		var e Encoder
		if EachVersion(b, func(v *Version) error { e.Add(v); return nil }) != nil {
			return
		}
		var again Encoder
		first := e.Payload()
		if err := EachVersion(first, func(v *Version) error { again.Add(v); return nil }); err != nil ||
			!bytes.Equal(first, again.Payload()) {
			t.Fatalf("payload %x was encoded as %x, which does not round-trip: error %v", b, first, err)
		}
	})
}

// FuzzBlocks is like FuzzRead, for files with valid checksums and arbitrary payloads.
func FuzzBlocks(f *testing.F) {
	var e Encoder
	e.Add(version("k", 2, "v"))
	payload := e.Payload()
	f.Add([]byte{1, 0, 2, 6, 0x0a, 0x01, 'd', 0x18, 0x09, 0, byte(Versions), byte(len(payload))}, payload)
	f.Fuzz(func(t *testing.T, b, rest []byte) {
		var file bytes.Buffer
		w, err := NewWriter(&file, &kvpb.Beginning{})
		must(t, err)
		b = append(b, rest...)
		for len(b) >= 2 {
			k, n := Kind(b[0]), min(int(b[1]), len(b)-2)
			must(t, w.writeBlock(k, b[2:2+n]))
			b = b[2+n:]
		}
		must(t, w.Close())
		_, err = Read(bytes.NewReader(file.Bytes()), new(script).visitor())
		var damaged *CorruptError
		if err != nil && !errors.As(err, &damaged) {
			t.Fatal(err)
		}
	})
}
