package main

import (
	"cmp"
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/meta/policy"
)

// groupStatusView is the output for the state of a shard group. Scripts rely on its JSON: fields may only be added.
type groupStatusView struct {
	Name       string            `json:"name"`
	Shards     uint32            `json:"shards"`
	Leaderless uint32            `json:"leaderless"`
	Agents     []agentView       `json:"agents"`
	Settings   map[string]string `json:"settings,omitempty"` // only in cairn shard-group show
}

type agentView struct {
	Node     uint64  `json:"node"`
	Endpoint string  `json:"endpoint"`
	Problem  string  `json:"problem"` // empty if the agent is attached to its node
	Copies   uint32  `json:"copies"`
	Leaders  uint32  `json:"leaders"`
	Bytes    uint64  `json:"bytes"`
	QPS      float64 `json:"rate"`
}

func newShardGroupShow(e env) *cobra.Command {
	c := &cobra.Command{
		Use:   "show NAME",
		Short: "Show the settings and the storage agents of a shard group",
		Example: `  cairn shard-group show orders
  cairn shard-group show orders -o json | jq .leaderless`,
		Args: cobra.ExactArgs(1),
	}
	completeArgs(c, e, listShardGroups)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: args[0]})
		if err != nil {
			return err
		}
		v, rec := toGroupStatusView(resp.Group), resp.Group.GetRecord()
		v.Settings = map[string]string{}
		rows := [][]string{
			{"group", v.Name},
			{"shards", fmt.Sprintf("%d, %d without a leader", v.Shards, v.Leaderless)},
		}
		add := func(name, value string) {
			v.Settings[name], rows = value, append(rows, []string{name, orDash(value)})
		}
		add("state", enumString("KEYSPACE_STATE_", rec.GetState().String()))
		add("election", enumString("SHARD_ELECTION_", rec.GetShardGroup().GetElection().String()))
		add("acks", enumString("SHARD_ACKS_", rec.GetShardGroup().GetAcks().String()))
		policyCtx, cancel := context.WithTimeout(ctx, directoryTimeout)
		defer cancel()
		p, err := cl.GetPolicy(policyCtx, &clusterpb.GetPolicyRequest{Keyspace: v.Name})
		for _, k := range policy.Keys() {
			switch {
			case k.Name != "replicas" && k.Name != "constraints" && k.Name != "leaders":
			case err != nil: // without a quorum, still show everything but the policy
				add(k.Name, "unknown")
			default:
				add(k.Name, k.Get(p.Effective))
			}
		}
		rows = append(rows, nil, []string{"NODE", "ENDPOINT", "COPIES", "LEADERS", "SIZE", "QPS", "AGENT"})
		for _, a := range v.Agents {
			rows = append(rows, []string{
				out.nodes.name(a.Node), a.Endpoint, fmt.Sprint(a.Copies), fmt.Sprint(a.Leaders),
				byteCount(a.Bytes), fmt.Sprintf("%.0f", a.QPS),
				cmp.Or(a.Problem, "attached"),
			})
		}
		return out.rows(v, rows)
	}
	runWithClient(c, e, changeTimeout, action)
	return c
}

func toGroupStatusView(g *clusterpb.ShardGroupStatus) groupStatusView {
	shards := g.GetRecord().GetShardGroup().GetShards()
	v := groupStatusView{Name: g.GetRecord().GetName(), Shards: shards, Leaderless: shards, Agents: []agentView{}}
	for _, a := range g.GetAgents() {
		// The nodes answer at different times, so two may claim to lead the same shard. Do not count below zero.
		v.Leaderless -= min(v.Leaderless, a.Leaders)
		v.Agents = append(v.Agents, agentView{
			Node:     a.NodeId,
			Endpoint: a.Endpoint,
			Problem:  a.Problem,
			Copies:   a.Copies,
			Leaders:  a.Leaders,
			Bytes:    a.Bytes,
			QPS:      a.Rate,
		})
	}
	return v
}

// groupRows returns the section of cairn status about shard groups.
func (p printer) groupRows(groups []groupStatusView) [][]string {
	if len(groups) == 0 {
		return nil
	}
	rows := [][]string{nil, {"SHARD GROUP", "SHARDS", "WITHOUT LEADER", "AGENTS", "DETACHED"}}
	for _, g := range groups {
		var detached []uint64
		for _, a := range g.Agents {
			if a.Problem != "" {
				detached = append(detached, a.Node)
			}
		}
		rows = append(rows, []string{
			g.Name, fmt.Sprint(g.Shards), fmt.Sprint(g.Leaderless),
			fmt.Sprint(len(g.Agents)), orDash(p.nodes.list(detached)),
		})
	}
	return rows
}
