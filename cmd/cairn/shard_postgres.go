package main

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
)

// This file translates the table of cairn shard show into PostgreSQL's terms. The JSON is the same for all databases.

func isPostgres(st *clusterpb.ShardStatus) bool {
	return slices.ContainsFunc(st.Copies, func(c *clusterpb.CopyStatus) bool { return c.Database == "postgres" })
}

// postgresState translates the state of a shard or a copy.
func postgresState(state string) string {
	return cmp.Or(map[string]string{
		"led":          "running",
		"handing over": "switching over",
		"no leader":    "no primary",
		"leading":      "running",
		"caught up":    "streaming",
		"copying":      "rebuilding",
	}[state], state)
}

// postgresCells returns the role, the state, the timeline and the LSN of a copy.
func postgresCells(st *clusterpb.ShardStatus, c *copyView) (role, state string, position []string) {
	report, leader := copyOn(st, c.Node), st.Descriptor_.GetShardLeader()
	switch {
	case c.Kind != "":
		role = c.title()
	case leader.GetNodeId() == c.Node && !leader.GetClosed():
		role = "primary"
	case c.Role == "learner":
		role = "new standby"
	case c.NeverLeads:
		role = "standby, never promoted"
	default:
		role = "standby"
	}
	position = []string{"-", "-"}
	if at := report.GetPosition(); at.GetOffset() != 0 {
		position = []string{fmt.Sprint(at.Epoch), fmt.Sprintf("%X/%X", at.Offset>>32, uint32(at.Offset))}
	}
	return role, postgresState(c.State), position
}
