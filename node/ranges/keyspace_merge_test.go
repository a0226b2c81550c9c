package ranges

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
)

// movingNeighbors is a keyspace of two ranges. Each read of the left range returns the next descriptor of a list.
type movingNeighbors struct {
	Cluster
	left    []*metapb.RangeDescriptor
	right   *metapb.RangeDescriptor
	aligned []string // the arguments of Align
}

func (m *movingNeighbors) CanSplit(context.Context, base.KeyspaceID) (bool, error) { return true, nil }

func (m *movingNeighbors) Descriptor(
	_ context.Context, _ base.KeyspaceID, key []byte,
) (*metapb.RangeDescriptor, error) {
	if len(key) > 0 {
		return m.right, nil
	}
	left := m.left[0]
	m.left = m.left[min(1, len(m.left)-1):]
	return left, nil
}

func (m *movingNeighbors) Align(_ context.Context, _, with *metapb.RangeDescriptor) error {
	m.aligned, m.right.Replicas = append(m.aligned, desc.Format(with)), with.Replicas
	return nil
}

func (m *movingNeighbors) Write(context.Context, base.KeyspaceID, []byte, *kvpb.Command) (proto.Message, error) {
	return nil, &base.Refused{Reason: "the test ends before the merge"}
}

// No range can be aligned with a neighbor that has a learner, so a merge must wait for the neighbor's move, and follow
// it.
func TestMergeFollowsMovingNeighbor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		on := func(node uint64) *metapb.RangeDescriptor {
			voter := &metapb.Replica{ReplicaId: node, NodeId: node, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}
			return &metapb.RangeDescriptor{RangeId: 100, End: []byte("m"), Replicas: []*metapb.Replica{voter}}
		}
		moving, right := on(1), on(9)
		moving.Replicas = append(moving.Replicas, &metapb.Replica{
			ReplicaId: 2,
			NodeId:    2,
			Role:      metapb.ReplicaRole_REPLICA_ROLE_LEARNER,
		})
		right.RangeId, right.Start, right.End = 101, right.End, nil
		c := &movingNeighbors{left: []*metapb.RangeDescriptor{moving, on(2), on(3)}, right: right}
		_, _ = NewKeyspaces(KeyspacesConfig{Cluster: c}).Merge(t.Context(), "default", nil, false)
		if want := []string{desc.Format(on(2)), desc.Format(on(3))}; !slices.Equal(c.aligned, want) {
			t.Errorf("aligned the right range with %q, want %q", c.aligned, want)
		}
	})
}

// changingNeighbors is a keyspace whose right range changes when a merge first tries to freeze it.
type changingNeighbors struct {
	movingNeighbors
	changed *metapb.RangeDescriptor
	freezes int
}

func (c *changingNeighbors) Write(
	ctx context.Context, ks base.KeyspaceID, key []byte, cmd *kvpb.Command,
) (proto.Message, error) {
	c.freezes++
	if c.freezes > 1 {
		return c.movingNeighbors.Write(ctx, ks, key, cmd)
	}
	c.right = c.changed
	return nil, &base.StaleGeneration{Range: base.RangeID(c.right.RangeId), Current: c.right}
}

// The planner may move a range just as its merge starts. The merge then starts again, unless the bounds have changed.
func TestMergeStartsAgainAfterMove(t *testing.T) {
	for name, c := range map[string]struct {
		end     []byte // of the right range, after its change
		freezes int
	}{
		"move":  {end: nil, freezes: 2},
		"split": {end: []byte("x"), freezes: 1},
	} {
		t.Run(name, func(t *testing.T) {
			voters := []*metapb.Replica{{ReplicaId: 1, NodeId: 1, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}}
			left := &metapb.RangeDescriptor{RangeId: 100, Generation: 1, End: []byte("m"), Replicas: voters}
			right := &metapb.RangeDescriptor{RangeId: 101, Generation: 1, Start: left.End, Replicas: voters}
			cluster := &changingNeighbors{
				movingNeighbors: movingNeighbors{left: []*metapb.RangeDescriptor{left}, right: right},
				changed:         desc.Clone(right),
			}
			cluster.changed.Generation++
			cluster.changed.End = c.end
			_, err := NewKeyspaces(KeyspacesConfig{Cluster: cluster}).Merge(t.Context(), "default", nil, false)
			if cluster.freezes != c.freezes {
				t.Errorf("the merge started %d times, want %d; it ended with: %v", cluster.freezes, c.freezes, err)
			}
		})
	}
}
