package store

import (
	"errors"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/raftgroup"
)

// A membership change that was planned for another generation of the range is refused with the current descriptor.
func TestStaleMembershipChangeIsRefused(t *testing.T) {
	s := startSingleNode(t, bootstrappedEngine(t), 1)
	defer s.Stop()
	put(t, s, "a", "1") // so the range has a leader
	cmd, err := proto.Marshal(&kvpb.Command{
		Body: &kvpb.Command_ChangeReplicas{ChangeReplicas: &kvpb.ChangeReplicas{ExpectedGeneration: 5}},
	})
	must(t, err)
	change := &raftpb.ConfChangeV2{
		Changes: []*raftpb.ConfChangeSingle{{Type: raftpb.ConfChangeAddLearnerNode.Enum(), NodeId: new(uint64(2))}},
	}
	_, err = s.Propose(t.Context(), raftgroup.Proposal{Range: base.RangeDefault, Data: cmd, Change: change})
	var stale *base.StaleGeneration
	if !errors.As(err, &stale) || stale.Current.GetGeneration() != 1 {
		t.Errorf("Propose() = %v, want a StaleGeneration with generation 1", err)
	}
}
