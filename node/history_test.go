package node

import (
	"fmt"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// TestSystemKeyspacesAreCompacted: old versions in root, meta and sys are deleted without any configuration. The
// current versions stay, so the cluster still works.
func TestSystemKeyspacesAreCompacted(t *testing.T) {
	c := newTestCluster(t, 1, Config{OwnHistory: time.Second})
	c.startAll()
	n, ctx := c.nodes[0], t.Context()
	keyspaces := n.member.Load().ranges.Keyspaces()
	if _, err := keyspaces.Create(ctx, &clusterpb.CreateKeyspaceRequest{Name: "shards"}); err != nil {
		t.Fatal(err)
	}
	for i := range 10 {
		if _, _, err := keyspaces.Split(ctx, "shards", fmt.Append(nil, "k", i), false); err != nil {
			t.Fatalf("split at k%d: %v", i, err)
		}
	}
	for i := range 8 {
		if _, err := keyspaces.Merge(ctx, "shards", fmt.Append(nil, "k", i), false); err != nil {
			t.Fatalf("merge at k%d: %v", i, err)
		}
	}
	c.eventually("old versions to be deleted", func() error {
		if versions, current := systemVersions(t, n); versions != current {
			return fmt.Errorf("%d versions of %d keys are stored", versions, current)
		}
		return nil
	})
	if ranges, err := keyspaces.Ranges(ctx, "shards"); err != nil || len(ranges) != 3 {
		t.Fatalf("ranges of shards: got %v, %v; want 3", ranges, err)
	}
	if _, _, err := keyspaces.Split(ctx, "shards", []byte("m"), false); err != nil {
		t.Errorf("split after the compaction: got %v, want no error", err)
	}
}

// systemVersions counts the stored versions in the system keyspaces, and their keys.
func systemVersions(t *testing.T, n *Node) (versions, current int) {
	t.Helper()
	for ks := base.KeyspaceRoot; ks <= base.KeyspaceSys; ks++ {
		span := keys.KeyspaceSpan(ks)
		it, err := n.disk.Engine.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
		if err != nil {
			t.Fatal(err)
		}
		last := ""
		for ok := it.First(); ok; ok = it.Next() {
			versions++
			if prefix := string(it.Key()[:keys.Split(it.Key())]); prefix != last {
				last = prefix
				current++
			}
		}
		if err := it.Close(); err != nil {
			t.Fatal(err)
		}
	}
	return versions, current
}
