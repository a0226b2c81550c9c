package shards

import (
	"testing"

	"github.com/cairndb/cairn/internal/nodepb"
)

func TestCopyRateIsDividedAmongPeers(t *testing.T) {
	const own, peers = 1200, 3
	for name, c := range map[string]struct {
		peersReceive, isLowered bool
		want                    uint64
	}{
		"source":                     {peersReceive: true, want: own / peers},
		"receiver":                   {want: own},
		"receiver with slow clients": {isLowered: true, want: own / peers},
	} {
		r := newCopyRate(nil, nil, nil)
		r.own, r.isLowered = own, c.isLowered
		r.answer(&nodepb.ReadCopyRateRequest{NodeId: 9, Receives: !c.peersReceive}) // the other direction has no share
		var got uint64
		for node := range uint64(peers) {
			got = r.answer(&nodepb.ReadCopyRateRequest{NodeId: node + 1, Receives: c.peersReceive})
		}
		if got != c.want {
			t.Errorf("%s: got %d bytes/s for each peer, want %d", name, got, c.want)
		}
	}
}
