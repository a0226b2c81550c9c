package scheduler

import (
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// This file explains the scheduler's decisions to operators.

// GoalName returns the short name under which operators see a goal.
func GoalName(g allocator.Goal) string {
	names := [...]string{
		"", "complete changes", "protect quorums", "requested", "replace failed nodes",
		"drain", "replication factor", "constraints",
		"diversity", "balance", "leaders", "hot ranges", "observers",
	}
	return names[min(int(g), len(names)-1)]
}

// Explain returns what would be decided for a range now, why, and what is in flight for it. It returns nil for an
// unknown range. from selects the replica whose move is explained, as in allocator.Explain.
func (s *Scheduler) Explain(id base.RangeID, from base.NodeID) *metapb.Explanation {
	r := s.ranges[id]
	if r == nil {
		return nil
	}
	out := Explain(s.snap, r.desc, from)
	if debts := s.describeDebts(r); debts != "" {
		out.Reason += "; " + debts
	}
	if !s.Ready() {
		out.Advice = append(out.Advice,
			"ask again in a few seconds: the scheduler of this range has just started and lacks some facts")
	}
	if e := s.ledger[id]; e != nil {
		out.UnderWay = s.describeEntry(e)
	}
	return out
}

// Explain returns the result of allocator.Explain as a message.
func Explain(snap *allocator.Snapshot, d *metapb.RangeDescriptor, from base.NodeID) *metapb.Explanation {
	x := allocator.Explain(snap, base.RangeID(d.RangeId), from)
	out := &metapb.Explanation{
		Range:    proto.CloneOf(d),
		Reason:   x.Why,
		Obstacle: x.Obstacle,
		Advice:   x.Advice,
		Stuck:    x.Stuck,
		FromNode: uint64(x.Sieve.From),
	}
	if x.Decision.Goal != allocator.GoalNone {
		out.Decision, out.Reason, out.Goal = Describe(&x.Decision), x.Decision.Reason, GoalName(x.Decision.Goal)
	}
	for _, w := range x.Withheld {
		out.Advice = append(out.Advice, GoalName(w.Goal)+": "+w.Reason)
	}
	for _, c := range x.Candidates {
		out.Candidates = append(out.Candidates, candidate(d, &c))
	}
	for _, r := range x.Sieve.Rules {
		rule := &metapb.SieveRule{Name: r.Name, Text: r.Text, Excluded: nodeIDsToProto(r.Excluded)}
		if k, group := r.Constraint, d.Shard.GetGroup(); k != nil && k.Value == agentAttribute(group) {
			rule.Text = "has a storage agent for " + group
		} else if k != nil {
			rule.Constraint = k.String()
		}
		out.Sieve = append(out.Sieve, rule)
	}
	return out
}

// PlannerNodes returns the nodes as a new Scheduler would pass them to its planner.
func PlannerNodes(records []*metapb.NodeRecord, health []*metapb.NodeHealth, ops []*metapb.Operation) []allocator.Node {
	s := New(Config{})
	s.SetOperations(ops)
	s.SetNodes(records, health)
	return s.snap.Nodes()
}

func candidate(m *metapb.RangeDescriptor, c *allocator.Score) *metapb.Candidate {
	out := &metapb.Candidate{
		NodeId:  uint64(c.Node),
		Holds:   desc.ReplicaOn(m, c.Node) != nil,
		Allowed: c.RejectReason == "",
		Score:   c.Score,
	}
	if c.RejectReason != "" {
		out.Against = []string{c.RejectReason}
	}
	if c.Parts != "" {
		out.InFavour = strings.Split(c.Parts, ", ")
	}
	return out
}

// Ready reports whether the Scheduler knows enough to decide.
func (s *Scheduler) Ready() bool { return s.haveNodes && s.hasPlanned }

// describeEntry describes an entry in one line.
func (s *Scheduler) describeEntry(e *entry) string {
	line := Describe(&e.decision)
	if e.lastStep != "" {
		line += "; " + e.lastStep
	}
	if e.bytesTotal > 0 {
		line += "; " + fmt.Sprintf("sent %d of %d MiB", e.bytesSent>>20, e.bytesTotal>>20)
	}
	if w := s.waitReason(e); w != "" {
		line += "; " + w
	}
	return line
}
