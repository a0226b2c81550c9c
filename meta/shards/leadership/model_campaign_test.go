package leadership

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// This part of the model is the time from the start of an election until the winner applies an entry of its term.

// modelCampaign is a replica's own election. The generations of the descriptor serve as the indexes of the log.
type modelCampaign struct {
	term, index uint64
	role        raftgroup.Role
}

func (n *modelNode) standing() (leads, campaigns bool) {
	if n.leads || n.campaign.term != n.term {
		return n.leads, false
	}
	st := raftgroup.StateChange{Role: n.campaign.role, Term: n.term, CampaignIndex: n.campaign.index}
	return Standing(&st, n.applied, n.applied.Generation, 0 /* appliedTerm */)
}

// transfer makes a node campaign at the leader's request. The node may not have applied its whole log yet.
func (w *model) transfer(to base.NodeID) {
	if to == 0 || to == w.leader {
		w.elect(to)
		return
	}
	if w.rand.IntN(4) > 0 && w.nodes[to].term <= w.term {
		w.learn(w.nodes[to])
	}
	if w.rand.IntN(8) == 0 { // an operator's command
		settings := &metapb.ShardSettings{Acks: w.committed.Shard.GetAcks(), Floor: w.committed.Shard.GetFloor()}
		w.committed = desc.WithShardSettings(w.committed, settings)
	}
	w.campaign(w.nodes[to])
}

func (w *model) campaign(n *modelNode) {
	if n.applied != nil && n.term == w.term && n.id != w.leader {
		n.term, n.leads = w.term+1, false
		n.campaign = modelCampaign{n.term, w.committed.Generation, raftgroup.Candidate}
		w.note("n%d campaigns in term %d", n.id, n.term)
	}
}

// endCampaign lets a candidate win, lose, or crash before its term is durable.
func (w *model) endCampaign(n *modelNode) {
	switch at := w.rand.IntN(8); {
	case at == 0:
		w.seen["candidate forgot its term"]++
		w.restart(n)
	case at == 1 || n.campaign.index != w.committed.Generation:
		w.elect(0)
	default:
		w.elect(n.id)
	}
}

// checkEarlyStep checks the two conditions of Standing directly, because breaking them only rarely loses a write.
func (w *model) checkEarlyStep(n *modelNode, f Facts, step Step) {
	switch last := w.committed.ShardLeader; {
	case f.Campaigns:
		w.seen["candidate fenced"]++
		if step.Action != Fence || n.term > w.term && (!last.GetClosed() || last.Epoch != w.term) {
			w.fail("the candidate n%d disturbs the leader of term %d", n.id, w.term)
		}
	case step.Action == Propose && !n.leads:
		w.seen["opened before the term's first commit"]++
		if n.applied.Generation < n.campaign.index {
			w.fail("n%d opens an epoch at generation %d of %d", n.id, n.applied.Generation, n.campaign.index)
		}
	}
}
