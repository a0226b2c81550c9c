package e2e

import (
	"archive/tar"
	"compress/gzip"
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/node/maintenance"
	"github.com/cairndb/cairn/node/store"
)

// unpack extracts a .tar.gz file, whose entries all lie below one directory, into dir.
func unpack(t *testing.T, file, dir string) {
	t.Helper()
	f, err := os.Open(file)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = f.Close() }()
	packed, err := gzip.NewReader(f)
	if err != nil {
		t.Fatal(err)
	}
	for r := tar.NewReader(packed); ; {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			return
		}
		if err != nil {
			t.Fatal(err)
		}
		_, name, _ := strings.Cut(h.Name, "/")
		path := filepath.Join(dir, name)
		if h.FileInfo().IsDir() {
			err = os.MkdirAll(path, 0o755)
		} else {
			var content []byte
			if content, err = io.ReadAll(r); err == nil {
				err = os.WriteFile(path, content, 0o644)
			}
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}

// testdata/store-0.3.0.tar.gz is the store of a cluster with one node. Version 0.1 wrote it: 50 keys in each of two
// keyspaces, one of them sharded and split; then deletions, a compaction, leases and a policy. Releases 0.2.1 and
// 0.3.0 then opened it, and each finalized its upgrade.
func TestStoreOfPreviousVersionOpens(t *testing.T) {
	t.Parallel()
	addrs := freeAddrs(t, 2)
	p := newProc(t, addrs[0], addrs[0], "--listen-keyspace", "shards="+addrs[1])
	unpack(t, "testdata/store-0.3.0.tar.gz", p.store)
	p.start()
	c := &cluster{t: t, procs: []*proc{p}}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	for _, ks := range []struct {
		addr, prefix, again string
		count               int64
	}{{addrs[0], "key", "key18", 49}, {addrs[1], "row", "row35", 42}} {
		cl := c.client(ks.addr)
		resp, err := cl.Get(ctx, ks.prefix, clientv3.WithPrefix())
		if err != nil {
			t.Fatal(err)
		}
		if resp.Count != ks.count {
			t.Errorf("keys with prefix %s: got %d, want %d", ks.prefix, resp.Count, ks.count)
		}
		for _, kv := range resp.Kvs {
			want := "value" + strings.TrimPrefix(string(kv.Key), ks.prefix)
			if string(kv.Key) == ks.again {
				want = "again"
			}
			if string(kv.Value) != want {
				t.Errorf("%s: got %q, want %q", kv.Key, kv.Value, want)
			}
		}
		leased, err := cl.Get(ctx, "leased")
		if err != nil || len(leased.Kvs) != 1 {
			t.Fatalf("leased: got %v, %v", leased, err)
		}
		lease := clientv3.LeaseID(leased.Kvs[0].Lease)
		if ttl, err := cl.TimeToLive(ctx, lease, clientv3.WithAttachedKeys()); err != nil ||
			ttl.TTL < 900_000_000 || len(ttl.Keys) != 1 {
			t.Errorf("lease of %s: got %+v, %v, want a TTL of about 1e9 s, and one key", ks.prefix, ttl, err)
		}
		if _, err := cl.Revoke(ctx, lease); err != nil {
			t.Error(err)
		}
		if leased, err = cl.Get(ctx, "leased"); err != nil || len(leased.Kvs) != 0 {
			t.Errorf("leased, after its lease was revoked: got %v, %v", leased, err)
		}
	}
	if policy := c.cairn("policy", "show"); !strings.Contains(policy, "7m") {
		t.Errorf("policy: got\n%s\nwant replace_after 7m", policy)
	}
}

// testdata/store-0.1.0.tar.gz is the same store before release 0.2.1 opened it.
func TestTooOldStoreIsRefusedUntouched(t *testing.T) {
	addr := freeAddrs(t, 1)[0]
	p := newProc(t, addr, addr)
	unpack(t, "testdata/store-0.1.0.tar.gz", p.store)
	before := hashTree(t, p.store)
	p.start()
	const advice = "run release 0.2 on all nodes, then cairn upgrade finalize"
	if code := p.wait(time.Minute); code != 10 || !strings.Contains(p.log.String(), advice) {
		t.Errorf("got exit code %d and the log\n%s\nwant 10 and %q", code, p.log.String(), advice)
	}
	if after := hashTree(t, p.store); !maps.Equal(before, after) {
		t.Errorf("the store has changed: got the files %v, want %v", after, before)
	}
}

// testdata/store-0.2.1.tar.gz is the same store before release 0.3.0 opened it.
func TestRefusedStoreKeepsItsData(t *testing.T) {
	addr := freeAddrs(t, 1)[0]
	p := newProc(t, addr, addr)
	unpack(t, "testdata/store-0.2.1.tar.gz", p.store)
	pairs := readStore(t, p.store)
	p.start()
	const advice = "run release 0.3 on all nodes, then cairn upgrade finalize"
	if code := p.wait(time.Minute); code != 10 || !strings.Contains(p.log.String(), advice) {
		t.Errorf("got exit code %d and the log\n%s\nwant 10 and %q", code, p.log.String(), advice)
	}
	if after := readStore(t, p.store); len(after) == 0 || !maps.Equal(after, pairs) {
		t.Errorf("the store has changed: got %q, want %q", after, pairs)
	}
}

// readStore returns all keys and values in the engine of a stopped node.
func readStore(t *testing.T, dir string) map[string]string {
	eng, _, err := maintenance.OpenStopped(dir, true /* readOnly */, nil /* log */)
	mustDo(t, err)
	defer eng.Close()
	pairs := map[string]string{}
	it, err := eng.NewIter(engine.IterOptions{Lower: []byte{0}, Upper: []byte{0xff}})
	mustDo(t, err)
	for ok := it.First(); ok; ok = it.Next() {
		value, err := it.Value()
		mustDo(t, err)
		pairs[string(it.Key())] = string(value)
	}
	mustDo(t, errors.Join(it.Error(), it.Close()))
	return pairs
}

// hashTree returns the hashes of the files below dir. A directory has the hash of an empty file.
func hashTree(t *testing.T, dir string) map[string][sha256.Size]byte {
	hashes := map[string][sha256.Size]byte{}
	mustDo(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		var content []byte
		if err == nil && !entry.IsDir() {
			content, err = os.ReadFile(path)
		}
		hashes[path] = sha256.Sum256(content)
		return err
	}))
	return hashes
}

// An old release must never find newer formats in a store without a cluster version. So a node records a version
// before it starts its replicas, even if no leader is there to tell it one.
func TestStoreRecordsVersionWithoutLeader(t *testing.T) {
	c := startCluster(t, 3)
	c.waitReplicated(3)
	for _, p := range c.procs {
		p.kill()
	}
	p := c.procs[0]
	takeVersion := func() (version string) {
		eng, id, err := maintenance.OpenStopped(p.store, false, nil)
		mustDo(t, err)
		version, id.ClusterVersion = id.ClusterVersion, ""
		mustDo(t, errors.Join(store.WriteIdentity(eng, id), eng.Close()))
		return version
	}
	takeVersion()
	p.start()
	c.eventually(time.Minute, func() error { // this succeeds once the replicas run
		_, err := run(time.Minute, "snapshot", "save", filepath.Join(t.TempDir(), "local"), "--local", "--host", p.addr)
		return err
	})
	p.kill()
	if got, want := takeVersion(), base.VersionOldest.String(); got != want {
		t.Errorf("got the cluster version %q, want %q", got, want)
	}
}
