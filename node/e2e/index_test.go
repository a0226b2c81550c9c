package e2e

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/route"
)

// The range index is an ordinary sharded keyspace, which can be split and merged. The entries of one keyspace may then
// lie in several index ranges. A client without a cache still finds all keys, even while a node is down.
func TestIndexInRanges(t *testing.T) {
	c := startCluster(t, 3)
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Minute)
	defer cancel()
	cl := c.goClient()
	rec, err := cl.CreateKeyspace(ctx, "shards", false)
	mustDo(t, err)
	ks := base.KeyspaceID(rec.ID)
	cutHere := func(keyspace, key string) {
		t.Helper()
		if _, _, err := cl.SplitRange(ctx, keyspace, key); err != nil {
			t.Fatalf("cutting %s at %q: %v", keyspace, key, err)
		}
	}
	cutHere("meta", string(route.IndexKey(ks, []byte("k5")))) // the entries of shards lie on both sides
	cutHere("meta", string(route.IndexKey(base.KeyspaceSys, nil)))
	if _, _, err := cl.SplitRange(ctx, "sys", "node/"); err == nil {
		t.Error("sys was cut between what changes in one transaction")
	}
	for i := range 9 {
		cutHere("shards", fmt.Sprintf("k%d", i+1))
	}
	kv := cl.Keyspace("shards")
	for i := range 100 {
		_, err := kv.Put(ctx, fmt.Sprintf("k%02d", i), []byte("v"))
		mustDo(t, err)
	}
	for range 3 {
		// These merges cross the split of the index at k5, so they change entries in two index ranges.
		_, err := cl.MergeRange(ctx, "shards", "k45")
		mustDo(t, err)
	}
	victim := c.busiestLeader()
	victim.kill()
	c.eventually(30*time.Second, func() error {
		cold := c.goClient(c.alive()[0].addr)
		n, _, err := cold.Keyspace("shards").Count(ctx, client.All())
		if err == nil && n != 100 {
			err = fmt.Errorf("%d keys of 100", n)
		}
		return err
	})
	if _, err := c.goClient(c.alive()[0].addr).CreateKeyspace(ctx, "another", false); err != nil {
		t.Errorf("making a keyspace while a node is down: %v", err)
	}
	victim.start()
	c.busiestLeader()
	for range 2 {
		c.eventually(30*time.Second, func() error {
			_, err := cl.MergeRange(ctx, "meta", "\x00")
			return err
		})
	}
	c.awaitRanges(30*time.Second, "meta", 1)
	c.awaitRanges(30*time.Second, "shards", 7)
	c.eventually(30*time.Second, func() error {
		if found, code := c.check(); code != 0 {
			return fmt.Errorf("the check ends with %d: %+v", code, found)
		}
		return nil
	})
}
