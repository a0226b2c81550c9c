package apply

import (
	"fmt"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
)

// changeReplicas advances the descriptor to the one in the command, if the step is legal. Raft's configuration changes
// with it: the conf change that carried the command is added to Applied.Changes only if the step is taken. The step is
// refused if the conf change does not match it, because the descriptor and Raft would diverge.
func (p *pass) changeReplicas(c *kvpb.ChangeReplicas, change *raftpb.ConfChangeV2) (cmdResult, error) {
	if c.GetExpectedGeneration() != p.desc.Generation {
		return refused(p.staleError())
	}
	want, err := desc.Check(p.desc, c.GetDescriptor_())
	if err != nil {
		return refused(err)
	}
	if err := p.checkChangeOfSet(c); err != nil {
		return refused(err)
	}
	if !sameChange(want, change) {
		return refused(fmt.Errorf("%s: the conf change %q does not match the new descriptor",
			p.id, raftpb.ConfChangesToString(change.Changes)))
	}
	p.desc = c.GetDescriptor_()
	p.out.Applied.Changes = append(p.out.Applied.Changes, change)
	return cmdResult{response: &kvpb.ChangeReplicasResponse{Descriptor_: p.desc}}, nil
}

// sameChange compares the fields that Raft uses. An unset transition equals the default.
func sameChange(a, b *raftpb.ConfChangeV2) bool {
	if a.GetTransition() != b.GetTransition() || len(a.Changes) != len(b.Changes) {
		return false
	}
	for i := range a.Changes {
		if a.Changes[i].GetType() != b.Changes[i].GetType() || a.Changes[i].GetNodeId() != b.Changes[i].GetNodeId() {
			return false
		}
	}
	return true
}

// Change returns the command and the conf change that lead from one descriptor to the next. The leader proposes them.
func Change(from, to *metapb.RangeDescriptor) (*kvpb.Command, *raftpb.ConfChangeV2, error) {
	change, err := desc.Check(from, to)
	if err != nil {
		return nil, nil, err
	}
	return &kvpb.Command{Body: &kvpb.Command_ChangeReplicas{ChangeReplicas: &kvpb.ChangeReplicas{
		ExpectedGeneration: from.Generation, Descriptor_: to,
	}}}, change, nil
}
