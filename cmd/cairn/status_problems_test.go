package main

import (
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

// healthyDiagnosis has three nodes, a range on all of them, and a group of three shards.
func healthyDiagnosis() *diagnosis {
	group := &clusterpb.ShardGroupStatus{
		Record: &metapb.KeyspaceRecord{Name: "orders", ShardGroup: &metapb.ShardGroup{Shards: 3}},
	}
	d := &diagnosis{
		status:  &clusterpb.StatusResponse{ShardGroups: []*clusterpb.ShardGroupStatus{group}},
		members: &clusterpb.ListNodesResponse{ToldBy: 1},
		ranges:  []*clusterpb.RangeEntry{{LeaderNode: 3}},
	}
	for i, name := range []string{"db1", "db2", "db3"} {
		id := uint64(i + 1)
		record := &metapb.NodeRecord{NodeId: id, Name: name, State: metapb.NodeState_NODE_STATE_ACTIVE}
		d.status.Nodes = append(d.status.Nodes, &clusterpb.NodeEntry{
			Node:       record,
			Reachable:  true,
			UnixMicros: 1e15,
			Supports:   []*clusterpb.SupportEntry{{Node: id%3 + 1, Promised: true}},
		})
		d.members.Nodes = append(d.members.Nodes, &clusterpb.NodeInfo{
			Record: record,
			Health: &metapb.NodeHealth{Load: &metapb.NodeLoad{DiskUsed: 10, DiskBytes: 100}},
		})
		d.ranges[0].Replicas = append(d.ranges[0].Replicas, &clusterpb.ReplicaEntry{
			Node: id,
			Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		})
		group.Agents = append(group.Agents, &clusterpb.AgentStatus{NodeId: id, Leaders: 1})
	}
	return d
}

func TestStatusNamesCause(t *testing.T) {
	stop := func(d *diagnosis, i int) {
		d.status.Nodes[i] = &clusterpb.NodeEntry{Node: d.status.Nodes[i].Node, Error: "refused"}
		d.status.Nodes[i-1].Supports = []*clusterpb.SupportEntry{{Node: uint64(i + 1)}}
		d.status.ShardGroups[0].Agents[i].Problem = "refused"
	}
	for _, c := range []struct {
		fault func(*diagnosis)
		want  string
	}{
		{func(*diagnosis) {}, ""},
		{func(d *diagnosis) { stop(d, 2) }, "cannot reach db3: refused"},
		{func(d *diagnosis) { stop(d, 2); d.status.Nodes[2].Node.State = metapb.NodeState_NODE_STATE_LEFT }, ""},
		{func(d *diagnosis) { stop(d, 2); stop(d, 1) },
			"no quorum for 1 of 1 ranges and shards without db2,db3; cannot reach db2,db3: refused"},
		{func(d *diagnosis) { d.status.Nodes[2].Reachable = false },
			"the node at --host cannot reach db3, which is heard by db2"},
		{func(d *diagnosis) { d.status.Nodes[1].Node.State = metapb.NodeState_NODE_STATE_SUSPECT },
			"db2 answers, but its state is suspect"},
		{func(d *diagnosis) { d.members = nil }, "the health of the nodes and their disks is unknown"},
		{func(d *diagnosis) {
			d.status.Nodes[0].Warnings = []*clusterpb.Warning{{Kind: "symptom", Cause: "no leader"}, {Cause: "expired"}}
		}, "db1: expired; db1: no leader"},
		{func(d *diagnosis) {
			stop(d, 2)
			d.status.Nodes[0].Warnings = []*clusterpb.Warning{{Kind: "symptom", Cause: "no link to db3"}}
			d.status.ShardGroups[0].Agents[1].Warnings = []*clusterpb.Warning{
				{Kind: "storage", Subject: "orders/1", Cause: "the disk is almost full"},
			}
		}, "cannot reach db3: refused; orders/1 on db2: the disk is almost full"},
		{func(d *diagnosis) { d.members.ToldBy = 0 },
			"the node at --host has no recent health data, so STATE may be out of date"},
		{func(d *diagnosis) { d.status.Nodes[1].Alarms = []string{"NOSPACE"} },
			"puts are refused: a store has exceeded its quota (alarm NOSPACE)"},
		{func(d *diagnosis) {
			d.status.ShardGroups[0].Agents[1] = &clusterpb.AgentStatus{NodeId: 2, Problem: "detached"}
		},
			"no reachable leader for 1 of 3 shards of orders; the database of orders is not attached on db2, although Cairn runs there"},
		{func(d *diagnosis) { d.status.Nodes[1].Report = &metapb.NodeReport{Problem: "read-only"} },
			"the database on db2 is not healthy: read-only"},
		{func(d *diagnosis) {
			st := &clusterpb.ShardStatus{
				Shard: 1,
				Copies: []*clusterpb.CopyStatus{
					{NodeId: 1},
					{NodeId: 2, Warnings: []string{"the disk is almost full"}},
				},
			}
			d.shards = []*clusterpb.ListShardsResponse{
				{Group: d.status.ShardGroups[0], Shards: []*clusterpb.ShardStatus{st}},
			}
		}, "orders/1 on db2: the disk is almost full"},
		{func(d *diagnosis) { d.members.Nodes[1].Health.Load.DiskUsed = 82 },
			"the disk of db2 was 82% full at its last heartbeat"},
		{func(d *diagnosis) { d.members.Nodes[1].Health.Slow = "disk syncs take 1s" },
			"db2 is slow: disk syncs take 1s"},
		{func(d *diagnosis) { d.status.Nodes[0].Supports[0].Promised = false }, "db2 is not heard by db1"},
		{func(d *diagnosis) { d.status.Nodes[1].UnixMicros -= time.Hour.Microseconds() },
			"the clock of db2 is 1h0m0s behind the others"},
		{func(d *diagnosis) {
			d.status.Ahead = []*clusterpb.KeyspaceAhead{{Keyspace: "app", Ranges: 2, RangeId: 7, LeadMicros: 36e8}}
		}, "the revision of r7 is 1h0m0s ahead of the time (ranges of keyspace app that are ahead: 2)"},
	} {
		d := healthyDiagnosis()
		c.fault(d)
		var causes []string
		for _, p := range d.diagnose() {
			causes = append(causes, p.Cause)
		}
		if got := strings.Join(causes, "; "); got != c.want {
			t.Errorf("got %q, want %q", got, c.want)
		}
	}
}

func TestNextStepFitsUnreachableNode(t *testing.T) {
	d := healthyDiagnosis()
	d.status.Nodes[2].Reachable = false
	d.status.ShardGroups[0].Agents[2].Leaders = 0
	if got, want := d.diagnose(), "db3 may lead them: ask db2 with --host"; len(got) != 2 || got[1].Next != want {
		t.Errorf("broken link: got %q, want a second problem with %q", got, want)
	}
	d = healthyDiagnosis()
	d.status.Nodes[1].Supports = nil
	d.status.Nodes[2].Reachable, d.status.Nodes[2].Error = false, "accepts connections, but does not respond in time"
	if got, want := d.diagnose(), "kill -CONT"; len(got) != 1 || !strings.Contains(got[0].Next, want) {
		t.Errorf("paused process: got %q, want one problem with %q", got, want)
	}
}
