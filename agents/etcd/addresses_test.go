package etcd

import (
	"slices"
	"testing"

	"github.com/cairndb/cairn/shard"
)

func TestOnlyFixedVersionsCheckTheAddressee(t *testing.T) {
	for version, want := range map[string]bool{
		"3.3.40": false, "3.4.31": false, "3.4.32": true, "3.5.13": false, "3.5.14": true, "3.6.0": true, "": false,
	} {
		if got := checksAddressee("etcd Version: " + version + "\nGit SHA: 1"); got != want {
			t.Errorf("version %q: got %t, want %t", version, got, want)
		}
	}
}

func TestFormerEndpointsAreKeptUntilTheirMemberLeaves(t *testing.T) {
	at := func(member uint64, endpoint string) shard.Peer { return shard.Peer{Member: member, Endpoint: endpoint} }
	m := membership{Peers: []shard.Peer{at(1, "a"), at(2, "b"), at(3, "c")}}
	m.setPeers([]shard.Peer{at(1, "a"), at(2, "d"), at(3, "e")})
	m.setPeers([]shard.Peer{at(1, "a"), at(2, "f")})
	if want := []shard.Peer{at(2, "b"), at(2, "d")}; !slices.Equal(m.FormerPeers, want) {
		t.Errorf("got %v, want %v", m.FormerPeers, want)
	}
}
