package main

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/shardstatus"
)

// terms translates the tables of cairn shard show into the words that a database has declared. The zero value keeps
// Cairn's own words. The JSON is the same for all databases.
type terms struct{ declared *metapb.StorageTerms }

func termsOf(group *clusterpb.ShardGroupStatus) (t terms) {
	for _, a := range group.GetAgents() {
		t.declared = cmp.Or(t.declared, a.Storage.GetTerms())
	}
	return t
}

func (t terms) leader() string { return oneLine(cmp.Or(t.declared.GetLeader(), "leader")) }

// state translates the state of a shard or a copy.
func (t terms) state(state string) string {
	if t.declared == nil {
		return state
	}
	return cmp.Or(map[string]string{
		"led":          "running",
		"handing over": "switching over",
		"no leader":    "no " + t.leader(),
		"leading":      "running",
		"caught up":    "streaming",
		"copying":      "rebuilding",
	}[state], state)
}

func (t terms) role(st *clusterpb.ShardStatus, c *copyView) string {
	leader, follower := st.Descriptor_.GetShardLeader(), oneLine(t.declared.GetFollower())
	switch {
	case t.declared == nil || c.Kind != "":
		return c.title()
	case leader.GetNodeId() == c.Node && !leader.GetClosed():
		return t.leader()
	case c.Role == "learner":
		return "new " + follower
	case c.NeverLeads:
		return follower + ", never promoted"
	}
	return follower
}

func (t terms) positionTitles() []string {
	if t.declared.GetEpoch() == "" {
		return []string{"POSITION"}
	}
	return []string{strings.ToUpper(oneLine(t.declared.Epoch)), strings.ToUpper(oneLine(t.declared.Offset))}
}

// position returns a cell for each of positionTitles.
func (t terms) position(st *clusterpb.ShardStatus, c *copyView) []string {
	switch at := shardstatus.CopyOn(st, c.Node).GetPosition(); {
	case t.declared.GetEpoch() == "":
		return []string{orDash(c.Position)}
	case at.GetOffset() == 0:
		return []string{"-", "-"}
	case t.declared.HexOffset:
		return []string{fmt.Sprint(at.Epoch), fmt.Sprintf("%X/%X", at.Offset>>32, uint32(at.Offset))}
	default:
		return []string{fmt.Sprint(at.Epoch), fmt.Sprint(at.Offset)}
	}
}
