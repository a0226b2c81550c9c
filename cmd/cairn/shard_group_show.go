package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/policy"
)

// groupStatusView is the output for the state of a shard group. Scripts rely on its JSON: fields may only be added.
type groupStatusView struct {
	Name       string            `json:"name"`
	Shards     uint32            `json:"shards"`
	Leaderless uint32            `json:"leaderless"`
	Agents     []agentView       `json:"agents"`
	Settings   map[string]string `json:"settings,omitempty"` // only in cairn shard-group show
	// IgnoredPolicies has a sentence for each policy that is set, and that a storage of the group cannot obey.
	IgnoredPolicies []string `json:"ignored_policies,omitempty"`

	// Numbers of shards, as in clusterpb.AgentStatus.
	Following  uint32 `json:"following,omitempty"`
	Upstream   string `json:"upstream,omitempty"` // that primary
	OutOfSync  uint32 `json:"out_of_sync,omitempty"`
	Alone      uint32 `json:"alone,omitempty"`
	Blocked    uint32 `json:"blocked,omitempty"`
	SharedZone uint32 `json:"shared_zone,omitempty"`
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

func newShardGroupShow(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "show NAME",
		Short: "Show the settings and the storage agents of a shard group",
		Example: `  cairn shard-group show orders
  cairn shard-group show orders -o json | jq .leaderless`,
		Args: cobra.ExactArgs(1),
	}
	cli.CompleteArgs(c, e, listShardGroups)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: args[0], Limit: anyShard})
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
		if cli.IsPartitioned(rec) {
			add("partition", partitionName(rec))
		}
		add("election", enumString("SHARD_ELECTION_", rec.GetShardGroup().GetElection().String()))
		add("acks", currentAcks(rec, resp))
		if v.Following > 0 {
			add("follows", v.Upstream)
		}
		policyCtx, cancel := context.WithTimeout(ctx, cli.DirectoryTimeout)
		defer cancel()
		p, err := cl.GetPolicy(policyCtx, &clusterpb.GetPolicyRequest{Keyspace: v.Name})
		for _, k := range policy.Keys() {
			switch {
			case k.Name != "replicas" && k.Name != "constraints" && k.Name != "leaders":
				if err == nil && (k.GroupOnly || k.PartitionedOnly) &&
					k.Get(p.Effective) != k.Get(&metapb.PolicyRecord{}) {
					add(k.Name, k.Get(p.Effective))
				}
			case err != nil: // without a quorum, still show everything but the policy
				add(k.Name, "unknown")
			default:
				add(k.Name, k.Get(p.Effective))
			}
		}
		rows = append(rows, nil, []string{"NODE", "ENDPOINT", "COPIES", "LEADERS", "SIZE", "QPS", "AGENT"})
		for _, a := range v.Agents {
			rows = append(rows, []string{
				out.nodes.Name(a.Node), a.Endpoint, fmt.Sprint(a.Copies), fmt.Sprint(a.Leaders),
				base.FormatBytes(a.Bytes), fmt.Sprintf("%.0f", a.QPS),
				cmp.Or(a.Problem, "attached"),
			})
		}
		return out.Rows(v, rows)
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}

// currentAcks returns how the first listed shard acknowledges writes. The record of its group has only the initial
// mode, which a change of the witnesses may have replaced. The list may be nil.
func currentAcks(rec *metapb.KeyspaceRecord, list *clusterpb.ListShardsResponse) string {
	acks := rec.GetShardGroup().GetAcks()
	if shards := list.GetShards(); len(shards) > 0 {
		acks = cmp.Or(shards[0].Descriptor_.GetShard().GetAcks(), acks)
	}
	return strings.ReplaceAll(enumString("SHARD_ACKS_", acks.String()), "_", "-")
}

func toGroupStatusView(g *clusterpb.ShardGroupStatus) groupStatusView {
	v := groupStatusView{Name: g.GetRecord().GetName(), Shards: g.GetShards(), Agents: []agentView{}}
	v.Leaderless = v.Shards
	for _, a := range g.GetAgents() {
		// The nodes answer at different times, so two may claim to lead the same shard. Do not count below zero.
		v.Leaderless -= min(v.Leaderless, a.Leaders+a.Following)
		v.Following += a.Following
		v.OutOfSync += a.OutOfSync
		v.Alone += a.Alone
		v.Blocked += a.Blocked
		v.SharedZone += a.SharedZone
		v.Agents = append(v.Agents, agentView{
			Node:     a.NodeId,
			Endpoint: a.Endpoint,
			Problem:  a.Problem,
			Copies:   a.Copies,
			Leaders:  a.Leaders,
			Bytes:    a.Bytes,
			QPS:      a.Rate,
		})
		v.IgnoredPolicies = append(v.IgnoredPolicies, a.IgnoredPolicies...)
	}
	slices.Sort(v.IgnoredPolicies)
	v.IgnoredPolicies = slices.Compact(v.IgnoredPolicies)
	if v.Following > 0 {
		v.Upstream = g.Record.ShardGroup.Upstream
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
		if g.Upstream != "" {
			g.Name += " (follows " + g.Upstream + ")"
		}
		var detached []uint64
		for _, a := range g.Agents {
			if a.Problem != "" {
				detached = append(detached, a.Node)
			}
		}
		rows = append(rows, []string{
			g.Name, fmt.Sprint(g.Shards), fmt.Sprint(g.Leaderless),
			fmt.Sprint(len(g.Agents)), orDash(p.nodes.List(detached)),
		})
	}
	return rows
}

// ignoredPolicies prints the policies that a group does not obey. They are no problems, because other groups may need
// them.
func (p printer) ignoredPolicies(groups []groupStatusView) error {
	for _, g := range groups {
		for _, sentence := range g.IgnoredPolicies {
			if _, err := fmt.Fprintf(p.Writer, "note: %s\n", sentence); err != nil {
				return err
			}
		}
	}
	return nil
}
