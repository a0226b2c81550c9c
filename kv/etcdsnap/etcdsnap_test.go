package etcdsnap

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.etcd.io/bbolt"

	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
)

// agents/etcd tests both directions with a real etcd. The tests here have the cases that are hard to provoke there.

// sample is in the order of a Cairn snapshot. Its large values need several blocks.
func sample() *Data {
	large := bytes.Repeat([]byte("v"), eval.MaxRequestBytes-1)
	return &Data{
		Revision: 1000, compacted: 3,
		leases: []*kvpb.LeaseRecord{{Id: 7, Ttl: 60}, {Id: -1, Ttl: 5}},
		versions: []version{
			{[]byte("a"), eval.Record{Mod: 900, Tombstone: true}},
			{[]byte("a"), eval.Record{Create: 2, Mod: 3, Version: 2, Lease: 5, Value: large}},
			{[]byte("b"), eval.Record{Mod: 900, Tombstone: true}},
			{[]byte("b"), eval.Record{Create: 4, Mod: 4, Version: 1, Sub: 1, Value: large}},
			{[]byte("c"), eval.Record{Create: 4, Mod: 4, Version: 1, Lease: -1, Value: large}},
			{[]byte("d"), eval.Record{Create: 5, Mod: 5, Version: 1, Lease: 9}},
		},
	}
}

func TestRoundTripKeepsData(t *testing.T) {
	fromEtcd, err := ReadEtcd(etcdFile(t, throughCairn(t, sample())))
	check(t, err)
	want := sample()
	want.versions[2].Sub = 1 // etcd needs a position for each deletion
	// Lease 9 is unknown and has a key, so it must expire. Lease 5 has only an old version.
	want.leases = []*kvpb.LeaseRecord{want.leases[0], {Id: 9, Ttl: 1}, want.leases[1]}
	if got, want := describe(throughCairn(t, fromEtcd)), describe(want); got != want {
		t.Errorf("got\n%swant\n%s", got, want)
	}
}

func TestLastWriteOfTransactionWins(t *testing.T) {
	deleted := version{[]byte("k"), eval.Record{Mod: 2, Sub: 1, Tombstone: true}}
	got := throughCairn(t, &Data{
		Revision: 2,
		versions: []version{{[]byte("k"), eval.Record{Create: 2, Mod: 2, Version: 1}}, deleted},
	})
	if got, want := describe(got), describe(&Data{Revision: 2, versions: []version{deleted}}); got != want {
		t.Errorf("got\n%swant\n%s", got, want)
	}
}

func TestUnusableFilesAreRefused(t *testing.T) {
	intact, err := os.ReadFile(etcdFile(t, sample()))
	check(t, err)
	flipped := bytes.Clone(intact)
	flipped[len(flipped)/2]++
	for want, content := range map[string][]byte{
		"checksum mismatch":        flipped,
		"truncated":                intact[:1<<20],
		"etcd still uses the file": intact,
	} {
		path := filepath.Join(t.TempDir(), "db")
		check(t, os.WriteFile(path, content, 0o600))
		if want == "etcd still uses the file" {
			db, err := bbolt.Open(path, 0o600, nil)
			check(t, err)
			defer db.Close()
		}
		if _, err := ReadEtcd(path); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got error %v, want one with %q", err, want)
		}
	}
}

func throughCairn(t *testing.T, d *Data) *Data {
	var file bytes.Buffer
	check(t, d.WriteCairn(&file, "test", time.Now()))
	d, err := ReadCairn(&file, "default")
	check(t, err)
	return d
}

func etcdFile(t *testing.T, d *Data) string {
	f, err := os.Create(filepath.Join(t.TempDir(), "db"))
	check(t, err)
	defer f.Close()
	check(t, d.WriteEtcd(f))
	return f.Name()
}

func describe(d *Data) string {
	out := fmt.Sprintf("revision %d, compacted %d\n", d.Revision, d.compacted)
	for _, l := range d.leases {
		out += fmt.Sprintf("lease %d: %d s\n", l.Id, l.Ttl)
	}
	for _, v := range d.versions {
		size := len(v.Value)
		v.Value = nil
		out += fmt.Sprintf("%s: %+v, %d bytes\n", v.key, v.Record, size)
	}
	return out
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
