package maintenance

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/kv/snapfile"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/node/store"
)

const shardsID = 107 // a restored keyspace keeps its id

// writeSnapshot writes a snapshot of two keyspaces with history. Keys are attached to four leases, one of which is
// missing in the snapshot.
func writeSnapshot(t *testing.T) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "sample.snap")
	f, err := os.Create(path)
	must(t, err)
	w, err := snapfile.NewWriter(f, &kvpb.Beginning{ClusterId: 7, ClusterCreatedUnixMicros: 1000})
	must(t, err)
	must(t, w.Keyspace(&kvpb.Keyspace{
		Name:       "default",
		Single:     true,
		Revision:   12,
		KeyspaceId: uint64(base.KeyspaceDefault),
	}))
	must(t, w.Leases([]*kvpb.LeaseRecord{
		{Id: 0x10, Ttl: 10, GrantedRevision: 5},
		{Id: 0x11, Ttl: 11, GrantedRevision: 6},
	}))
	versions(t, w,
		put("a", 9, 0x10), put("a", 4, 0x11), // the newest version determines the lease
		put("gone", 8, 0x12), gone("was", 7), put("was", 3, 0x11))
	must(t, w.EndKeyspace(3))
	must(t, w.Keyspace(&kvpb.Keyspace{Name: "shards", Revision: 5_000_000, KeyspaceId: shardsID}))
	must(t, w.Leases([]*kvpb.LeaseRecord{
		{Id: 0x20, Ttl: 20, GrantedRevision: 3, Spans: []*kvpb.LeaseSpan{{Start: []byte("x")}}},
	}))
	versions(t, w, put("x", 4_000_000, 0x20))
	must(t, w.EndKeyspace(-1))
	must(t, w.Close())
	must(t, f.Close())
	return path
}

func put(key string, rev base.Revision, lease int64) *snapfile.Version {
	return &snapfile.Version{
		Key:      []byte(key),
		Revision: rev,
		Record: eval.AppendRecord(nil, &eval.Record{
			Create:  rev,
			Mod:     rev,
			Version: 1,
			Lease:   lease,
			Value:   []byte("v"),
		}),
	}
}

func gone(key string, rev base.Revision) *snapfile.Version {
	return &snapfile.Version{
		Key:      []byte(key),
		Revision: rev,
		Record:   eval.AppendRecord(nil, &eval.Record{Mod: rev, Tombstone: true}),
	}
}

func versions(t *testing.T, w *snapfile.Writer, all ...*snapfile.Version) {
	t.Helper()
	var e snapfile.Encoder
	for _, v := range all {
		e.Add(v)
	}
	n := e.Count()
	must(t, w.Versions(e.Payload(), uint64(n)))
}

func openStore(t *testing.T, dir string) engine.Engine {
	t.Helper()
	eng, err := engine.OpenPebble(engine.PebbleConfig{
		Dir:        dir,
		CacheBytes: 1 << 20,
		OnFatal:    func(err error) { t.Error(err) },
	})
	must(t, err)
	t.Cleanup(func() { must(t, eng.Close()) })
	return eng
}

// describe lists a range's counters, leases, and versions without their values.
func describe(t *testing.T, eng engine.Engine, id base.RangeID) string {
	t.Helper()
	v, err := apply.ReadView(eng, id)
	must(t, err)
	var b strings.Builder
	fmt.Fprintf(&b, "%s revision %d, compacted %d\n",
		base.KeyspaceID(v.Descriptor.KeyspaceId), v.Counters.Revision, v.Counters.Compacted)
	leases, _, err := eval.ReadLeases(eng, id, 0, 100)
	must(t, err)
	for _, l := range leases {
		held, _, err := eval.ReadLeaseKeys(eng, &eval.Env{Range: id}, l.Id, nil, 100)
		must(t, err)
		fmt.Fprintf(&b, "lease %x of %d s, grant %d, ending %t, in %d spans, holds %q\n",
			l.Id, l.Ttl, l.GrantedRevision, l.Ending, len(l.Spans), held)
	}
	it, err := eng.NewIter(engine.IterOptions{
		Lower: apply.Spans(v.Descriptor)[1].Start,
		Upper: apply.Spans(v.Descriptor)[1].End,
	})
	must(t, err)
	defer func() { must(t, it.Close()) }()
	for ok := it.First(); ok; ok = it.Next() {
		_, key, rev, _ := keys.DecodeData(nil, it.Key())
		fmt.Fprintf(&b, "%s at %d\n", key, rev)
	}
	return b.String()
}

func TestRestore(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "sub", "store")
	restored, err := Restore(RestoreConfig{File: writeSnapshot(t), Dir: dir})
	must(t, err)
	eng := openStore(t, dir)
	id, err := store.ReadIdentity(eng)
	must(t, err)
	if id.ClusterId != restored.ClusterID || id.ClusterId == 7 || id.ClusterId == 0 || id.NodeId != 1 ||
		len(id.StoreUuid) != 16 || id.ClusterCreatedUnixMicros != 1000 {
		t.Errorf("got identity %v, want a new id (%d) with the creation time of the old cluster",
			id, restored.ClusterID)
	}
	// The missing lease 12 was revoked while the snapshot was taken. It expires, and its keys are deleted.
	want := `default revision 12, compacted 3
lease 10 of 10 s, grant 5, ending false, in 0 spans, holds ["a"]
lease 11 of 11 s, grant 6, ending false, in 0 spans, holds []
lease 12 of 1 s, grant 7, ending true, in 0 spans, holds ["gone"]
a at 9
a at 4
gone at 8
was at 7
was at 3
`
	if got := describe(t, eng, base.RangeDefault); got != want {
		t.Errorf("got\n%s\nwant\n%s", got, want)
	}
	want = `ks107 revision 5000000, compacted -1
lease 20 of 20 s, grant 3, ending false, in 0 spans, holds ["x"]
x at 4000000
`
	if got := describe(t, eng, base.FirstFreeID); got != want {
		t.Errorf("got\n%s\nwant\n%s", got, want)
	}
	if got := describe(t, eng, base.RangeSys); !strings.Contains(got, "keyspace/shards at ") ||
		!strings.Contains(got, "counter/keyspace at ") {
		t.Errorf("sys: got\n%s\nwant the record of the keyspace and its counter", got)
	}
}

func TestRestoreIntoEmptyDirectory(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "store")
	must(t, os.Mkdir(dir, 0o700))
	_, err := Restore(RestoreConfig{File: writeSnapshot(t), Dir: dir})
	must(t, err)
	if info, err := os.Stat(dir); err != nil || info.Mode().Perm() != 0o700 {
		t.Errorf("got %v, %v; want a directory that has kept its mode", info, err)
	}
}

// Revisions continue above those that clients may have seen. The skipped revisions are marked as compacted.
func TestRestoreBumpsRevisions(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "store")
	// The snapshot's revision is 5,000,000, and ahead of the first of these clocks.
	for now, want := range map[int64]string{4_000_000: "5001000", 5_001_500: "5001000", 5_002_001: "5001001"} {
		cfg := RestoreConfig{File: writeSnapshot(t), Dir: fmt.Sprint(dir, now), BumpRevision: 1000, MarkCompacted: true}
		cfg.UnixMicros = func() int64 { return now }
		_, err := Restore(cfg)
		must(t, err)
		got := describe(t, openStore(t, cfg.Dir), base.FirstFreeID)
		if !strings.HasPrefix(got, "ks107 revision "+want) {
			t.Errorf("at %d: got\n%s\nwant revision %s", now, got, want)
		}
	}
	_, err := Restore(RestoreConfig{
		File:          writeSnapshot(t),
		Dir:           dir,
		BumpRevision:  1000,
		MarkCompacted: true,
		UnixMicros:    func() int64 { return 9_001_000 },
	})
	must(t, err)
	eng := openStore(t, dir)
	for id, want := range map[base.RangeID]string{
		base.RangeDefault: "default revision 1012, compacted 1012\n",
		base.FirstFreeID:  "ks107 revision 9000000, compacted 9000000\n",
	} {
		if got := describe(t, eng, id); !strings.HasPrefix(got, want) {
			t.Errorf("%s: got\n%s\nwant it to start with %q", id, got, want)
		}
	}
	if err := (&RestoreConfig{File: "f", Dir: "d", BumpRevision: 1}).Validate(); err == nil {
		t.Error("BumpRevision without MarkCompacted: got no error")
	}
}

// A failed restore leaves no files, and does not change an existing store.
func TestFailedRestoreChangesNothing(t *testing.T) {
	file := writeSnapshot(t)
	raw, err := os.ReadFile(file)
	must(t, err)
	at := filepath.Dir(file)
	write := func(name string, b []byte) string {
		path := filepath.Join(at, name)
		must(t, os.WriteFile(path, b, 0o600))
		return path
	}
	flipped := bytes.Clone(raw)
	flipped[len(flipped)/2] ^= 4
	store := filepath.Join(at, "store")
	for name, says := range map[string]string{
		write("cut", raw[:len(raw)-1]):          "is corrupt at byte",
		write("flipped", flipped):               "is corrupt at byte",
		write("other", []byte("another file")):  "not a Cairn snapshot",
		filepath.Join(at, "missing"):            "no such file",
		write("longer", append(raw[:], raw...)): "data after the end",
	} {
		_, err := Restore(RestoreConfig{File: name, Dir: store})
		if err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("%s: got error %v, want one with %q", filepath.Base(name), err, says)
		}
	}
	if left, err := filepath.Glob(store + "*"); err != nil || len(left) != 0 {
		t.Errorf("files after failed restores: got %v, error %v; want none", left, err)
	}
	_, err = Restore(RestoreConfig{File: file, Dir: store})
	must(t, err)
	before, err := os.ReadDir(store)
	must(t, err)
	var refused *base.Refused
	if _, err = Restore(RestoreConfig{File: file, Dir: store}); !errors.As(err, &refused) ||
		!strings.Contains(err.Error(), "is not empty") {
		t.Errorf("restore to an existing store: got error %v, want a refusal", err)
	}
	if after, err := os.ReadDir(store); err != nil || len(after) != len(before) {
		t.Errorf("existing store after the refusal: got %d files, error %v; want %d", len(after), err, len(before))
	}
	other := filepath.Join(at, "other-store")
	must(t, os.Mkdir(other+".restoring", 0o755))
	if _, err = Restore(RestoreConfig{File: file, Dir: other}); !errors.As(err, &refused) ||
		!strings.Contains(err.Error(), "was interrupted") {
		t.Errorf("restore next to an unfinished one: got error %v, want a refusal", err)
	}
	if _, err := os.Stat(other + ".restoring"); err != nil {
		t.Errorf("directory of the unfinished restore: got error %v, want it unchanged", err)
	}
}

// writeCompleteSnapshot writes an encrypted snapshot with one record of `sys`, and returns the configuration for it.
func writeCompleteSnapshot(t *testing.T, key string, taken time.Time) RestoreConfig {
	identity, err := age.GenerateHybridIdentity()
	must(t, err)
	var file bytes.Buffer
	encrypted, err := encrypt(&file, []string{identity.Recipient().String()})
	must(t, err)
	w, err := snapfile.NewWriter(encrypted, &kvpb.Beginning{SealKey: []byte{1}, TakenUnixMicros: taken.UnixMicro()})
	must(t, err)
	must(t, w.Records([]*kvpb.Record{{Key: []byte(key), Value: make([]byte, 200_000)}})) // several chunks of age
	must(t, w.Keyspace(&kvpb.Keyspace{Name: "default", Single: true, Revision: 1}))
	must(t, errors.Join(w.EndKeyspace(-1), w.Close(), encrypted.Close()))
	dir := t.TempDir()
	cfg := RestoreConfig{File: filepath.Join(dir, "file"), Dir: filepath.Join(dir, "store")}
	cfg.Identities = []age.Identity{identity}
	must(t, os.WriteFile(cfg.File, file.Bytes(), 0o600))
	return cfg
}

func TestRestoreOfCompleteSnapshotRefuses(t *testing.T) {
	now := time.Now()
	intact := func() RestoreConfig { return writeCompleteSnapshot(t, "config/a", now) }
	withoutKey, otherKey, truncated := intact(), intact(), intact()
	withoutKey.Identities, otherKey.Identities = nil, truncated.Identities
	must(t, os.Truncate(truncated.File, 150_000))
	for want, cfg := range map[string]RestoreConfig{
		"give its private key":       withoutKey,
		"encrypted for other keys":   otherKey,
		"failed to decrypt":          truncated,
		"this version does not know": writeCompleteSnapshot(t, "novelty/a", now),
		"clock is behind":            writeCompleteSnapshot(t, "config/a", now.Add(time.Hour)),
	} {
		if _, err := Restore(cfg); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
		if _, err := os.Stat(cfg.Dir); err == nil {
			t.Errorf("%s: the restore has left a store", want)
		}
	}
	_, err := Restore(intact())
	must(t, err)
}
