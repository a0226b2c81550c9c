package main

import (
	"cmp"
	"fmt"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// survivorView is the output for a surviving replica of a shard. Scripts rely on its JSON: fields may only be added.
type survivorView struct {
	Node     uint64 `json:"node"`
	Kind     string `json:"kind"` // copy, observer or witness
	InSync   bool   `json:"in_sync"`
	Position string `json:"position"` // EPOCH:OFFSET, unknown or incomplete; empty for a witness
}

func toSurvivorViews(s *clusterpb.Step) (views []survivorView) {
	for _, c := range s.Candidates {
		v := survivorView{Node: c.NodeId, Kind: "copy", InSync: c.InSync}
		if c.Kind != desc.Copy {
			v.Kind = enumString("REPLICA_KIND_", c.Kind.String())
		}
		switch {
		case c.Kind == desc.Witness:
		case c.Copy == nil, c.Copy.Whole && finishesReplacement(s):
			v.Position = "unknown"
		case !c.Copy.Whole:
			v.Position = "incomplete"
		default:
			v.Position = positionString(c.Copy.Position)
		}
		views = append(views, v)
	}
	return views
}

// describeLoss describes what a shard loses. It never says "none", which no survivor can know.
func describeLoss(s *clusterpb.Step) string {
	switch {
	case finishesReplacement(s):
		return "unknown: it FINISHES a restore or upgrade that was running, and lacks any later write"
	case s.InDoubt:
		return describeLostWrites(s) + "; it may also UNDO a restore or upgrade that was running"
	}
	return describeLostWrites(s)
}

func describeLostWrites(s *clusterpb.Step) string {
	switch held := s.Source.GetCopy(); {
	case desc.ModeOf(s.Descriptor_) == desc.ModeDataless:
		return "the shard has no data"
	case s.Ancestor != nil:
		return "any write that the node's copy of " + cli.ShardName(s.Descriptor_.Shard.Group, *s.Ancestor) + " lacks"
	case s.Source == nil || held != nil && !held.Whole:
		return "ALL DATA LOST: no complete copy has survived"
	case held == nil:
		return "unknown: the copy does not report its position"
	case desc.IsBelowFloor(s.Descriptor_, held.Position):
		return "at least " + leadership.DescribeFloorLoss(s.Descriptor_, leadership.PositionOf(held.Position))
	case s.Reached != nil:
		return fmt.Sprintf("at least the writes from %s to %s",
			positionString(held.Position), positionString(s.Reached))
	default:
		return "unknown: any write after " + positionString(held.Position)
	}
}

var candidateTitles = []string{"SHARD", "CANDIDATE", "ROLE", "POSITION", "LOSS"}

// candidateRows returns the rows for the step of a shard.
func (p printer) candidateRows(name string, v *stepView) (rows [][]string) {
	for _, c := range v.Candidates {
		kind, loss := c.Kind, ""
		if c.InSync {
			kind += ", in sync"
		}
		if c.Node == v.Node {
			loss = v.Loss
		}
		rows = append(rows, []string{
			name, p.nodes.Name(c.Node), kind, orDash(c.Position), cmp.Or(loss, "(not chosen)"),
		})
	}
	return rows
}

// stepView is the output for a step of a plan. Scripts rely on its JSON: fields may only be added.
type stepView struct {
	Range     uint64 `json:"range"`
	Keyspace  string `json:"keyspace"`
	Start     string `json:"start"`
	End       string `json:"end"`
	Node      uint64 `json:"node"`       // the range is rebuilt from this node's replica
	Survivors uint64 `json:"survivors"`  // number of surviving replicas; 0: none of this range
	Index     uint64 `json:"index"`      // last log entry of that replica
	LastWrite string `json:"last_write"` // later writes may be lost

	// Only for a shard.
	Candidates []survivorView `json:"candidates,omitempty"`
	Loss       string         `json:"loss,omitempty"`
	InDoubt    string         `json:"in_doubt,omitempty"` // finish or undo: how the step ends a restore or an upgrade
}
