package cli

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
)

func TestNamesOfFilesAndHostsAreNotTakenForNodeIDs(t *testing.T) {
	nodes := DirectoryOf([]*metapb.NodeRecord{{NodeId: 1, Name: "db7"}})
	for _, name := range []string{"/data/n1", "n1.yaml:8", "n1/node.yaml", "cairn-n1.example.org:7400"} {
		if got, want := nodes.WithNames(name+" failed on n1."), name+" failed on db7."; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestShardsAreNamedInTexts(t *testing.T) {
	names := DirectoryOf([]*metapb.NodeRecord{{NodeId: 2, Name: "db2"}})
	names.groups = func() []*metapb.KeyspaceRecord {
		return []*metapb.KeyspaceRecord{
			{Name: "orders", First: &metapb.RangeDescriptor{RangeId: 101}, ShardGroup: &metapb.ShardGroup{Shards: 3}},
		}
	}
	got := names.WithNames("r100, r101 of orders and r104 of users on n2: see /var/n2/log, or cairn range why r103")
	if want := "r100, orders/0 and r104 of users on db2: see /var/n2/log, or cairn shard why orders/2"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
