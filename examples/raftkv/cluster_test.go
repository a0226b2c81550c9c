package raftkv_test

import (
	"fmt"
	"os"
	"testing"

	"github.com/cairndb/cairn/cairntest"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/raftkv"
)

func openOnMachine(m cairntest.Machine) (cairntest.Database, error) {
	db, err := raftkv.Open(m.Dir, m.Listener, m.Log)
	if err != nil {
		return cairntest.Database{}, err
	}
	return cairntest.Database{Raft: db, Close: db.Close}, nil
}

func TestKeysSurviveMovesAndLostDisk(t *testing.T) {
	cluster := cairntest.StartConfig(t, cairntest.Config{Nodes: 3, Group: "kv", Open: openOnMachine})
	kv := raftkv.NewClient(cluster.CreateGroup(client.ShardGroupOptions{Shards: 4}))
	for i := range 20 {
		if err := kv.Put(t.Context(), fmt.Sprint(i), "value"); err != nil {
			t.Fatal(err)
		}
	}

	added := cluster.Add("")
	cluster.Decommission(0)
	cluster.AwaitHealthy()

	cluster.Kill(1)
	if err := os.RemoveAll(cluster.DataDir(1)); err != nil {
		t.Fatal(err)
	}
	cluster.Restart(1)
	cluster.AwaitHealthy()

	// This leaves only copies that Cairn has built after the writes.
	cluster.Kill(2)
	if leader := cluster.ShardLeader(0); leader != 1 && leader != added {
		t.Errorf("got node %d as the leader, want 1 or %d", leader, added)
	}
	for i := range 20 {
		if value, err := kv.Get(t.Context(), fmt.Sprint(i)); err != nil || value != "value" {
			t.Fatalf("key %d: got %q, %v; want its value", i, value, err)
		}
	}
}
