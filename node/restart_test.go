package node

import (
	"errors"
	"testing"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/transport"
)

// fixedAddress is a resolver that knows one address.
type fixedAddress string

func (a fixedAddress) Address(base.NodeID) (string, bool) { return string(a), true }

// TestRestartingNodeDoesNotDenyReplicas: until a node has loaded its replicas, it must not tell other nodes that it has
// none.
func TestRestartingNodeDoesNotDenyReplicas(t *testing.T) {
	c := newTestCluster(t, 1, Config{})
	c.startAll()
	id := c.nodes[0].disk.Identity()
	peer, err := transport.NewGRPC(transport.GRPCConfig{
		ClusterID:   id.ClusterId,
		Node:        2,
		Incarnation: 1,
		Resolver:    fixedAddress(c.cfgs[0].Listen),
	})
	if err != nil {
		t.Fatal(err)
	}
	defer peer.Close()
	for range 5 {
		c.stop(0)
		c.start(0)
		for {
			_, err := nodepb.NewRangesClient(peer.Conn(1)).AwaitGeneration(t.Context(), &nodepb.AwaitGenerationRequest{
				RangeId:    uint64(base.RangeDefault),
				Generation: 1,
			})
			if err == nil {
				break
			}
			var notLeader *base.NotLeader
			if !errors.Is(err, transport.ErrUnreachable) && !errors.As(err, &notLeader) {
				t.Fatalf("call during the restart: got %v, want success, %v, or no leader",
					err, transport.ErrUnreachable)
			}
		}
		c.awaitReady(0)
	}
}
