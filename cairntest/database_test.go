package cairntest_test

import (
	"fmt"
	"os"
	"slices"
	"testing"

	"github.com/cairndb/cairn/cairntest"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
)

func openShardKV(m cairntest.Machine) (cairntest.Database, error) {
	db, err := shardkv.Open(m.Dir)
	if err != nil {
		return cairntest.Database{}, err
	}
	go db.Serve(m.Listener)
	return cairntest.Database{Storage: db, Close: db.Close}, nil
}

func TestDatabaseKeepsKeysWhileNodesChange(t *testing.T) {
	c := cairntest.StartConfig(t, cairntest.Config{
		Nodes:      3,
		Secure:     true,
		Localities: []string{"zone=a", "zone=b", "zone=c"},
		Group:      "demo",
		Open:       openShardKV,
	})
	routes := c.CreateGroup(client.ShardGroupOptions{Shards: 2})
	kv := shardkv.NewClient(routes)
	defer kv.Close()
	for i := range 8 {
		if err := kv.Put(testContext(t), fmt.Sprint(i), []byte("v")); err != nil {
			t.Fatal(err)
		}
	}

	// The zones force all copies of node 2 onto the new node.
	added := c.Add("zone=c")
	c.Decommission(2)
	if files, err := os.ReadDir(c.DataDir(added)); err != nil || len(files) == 0 {
		t.Fatalf("data of the new node: got %v, %v; want some files", files, err)
	}
	c.AwaitHealthy()

	killed := c.ShardLeader(0)
	c.Kill(killed)
	if next := c.ShardLeader(0); next == killed || !slices.Contains([]int{0, 1, added}, next) {
		t.Fatalf("leader after the death of node %d: got node %d", killed, next)
	}
	if err := os.RemoveAll(c.DataDir(killed)); err != nil {
		t.Fatal(err)
	}
	c.Restart(killed)
	c.AwaitHealthy()
	c.Kill(c.ShardLeader(0)) // the quorum now needs the copies that were rebuilt, unless those lead
	for i := range 8 {
		if value, _, err := kv.Get(testContext(t), fmt.Sprint(i)); err != nil || string(value) != "v" {
			t.Errorf("key %d: got %q, %v; want v", i, value, err)
		}
	}
}

func TestConfigRejectsHalfOfDatabase(t *testing.T) {
	for name, cfg := range map[string]cairntest.Config{
		"only a group":       {Nodes: 1, Group: "demo"},
		"no group":           {Nodes: 1, Open: openShardKV},
		"too few localities": {Nodes: 2, Localities: []string{"zone=a"}},
	} {
		if cfg.Validate() == nil {
			t.Errorf("%s: got no error", name)
		}
	}
}
