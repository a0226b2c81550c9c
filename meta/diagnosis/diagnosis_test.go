package diagnosis

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/backup"
	"github.com/cairndb/cairn/meta/shards/drill"
)

var rewrite = flag.Bool("rewrite", false, "rewrite the golden file")

// healthyCluster has the nodes db1 to db3, a range on all of them, and the group orders with a shard that db1 leads.
func healthyCluster() *Cluster {
	orders := &metapb.KeyspaceRecord{
		Name:       "orders",
		KeyspaceId: uint64(base.KeyspaceID(9).AsManaged()),
		ShardGroup: &metapb.ShardGroup{Shards: 1},
	}
	group := &clusterpb.ShardGroupStatus{Record: orders, Shards: 1}
	c := &Cluster{
		Status:  &clusterpb.StatusResponse{ShardGroups: []*clusterpb.ShardGroupStatus{group}},
		Members: &clusterpb.ListNodesResponse{ToldBy: 1},
		Records: Records{
			Keyspaces: []*metapb.KeyspaceRecord{orders},
			Documents: []*metapb.Document{{Name: "app"}},
			Ranges: []*metapb.RangeDescriptor{{RangeId: 4, KeyspaceId: 4}, {
				RangeId:     100,
				KeyspaceId:  orders.KeyspaceId,
				Start:       desc.ShardKey(0),
				Shard:       &metapb.ShardSettings{Group: "orders"},
				ShardLeader: &metapb.ShardLeader{NodeId: 1},
			}},
		},
	}
	for i, name := range []string{"db1", "db2", "db3"} {
		id := uint64(i + 1)
		record := &metapb.NodeRecord{NodeId: id, Name: name, State: metapb.NodeState_NODE_STATE_ACTIVE}
		c.Status.Nodes = append(c.Status.Nodes, &clusterpb.NodeEntry{
			Node:       record,
			Reachable:  true,
			UnixMicros: 1e15,
			Supports:   []*clusterpb.SupportEntry{{Node: id%3 + 1, Promised: true}},
		})
		c.Members.Nodes = append(c.Members.Nodes, &clusterpb.NodeInfo{
			Record: record,
			Health: &metapb.NodeHealth{Load: &metapb.NodeLoad{Store: &metapb.Pool{Used: 10, Capacity: 100}}},
		})
		for _, d := range c.Records.Ranges {
			d.Replicas = append(d.Replicas, &metapb.Replica{NodeId: id, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER})
		}
		group.Agents = append(group.Agents, &clusterpb.AgentStatus{NodeId: id, Group: "orders"})
	}
	c.agent(1).Leaders = 1
	return c
}

func (c *Cluster) node(id int) *clusterpb.NodeEntry    { return c.Status.Nodes[id-1] }
func (c *Cluster) health(id int) *metapb.NodeHealth    { return c.Members.Nodes[id-1].Health }
func (c *Cluster) agent(id int) *clusterpb.AgentStatus { return c.Status.ShardGroups[0].Agents[id-1] }

func (c *Cluster) stop(ids ...int) {
	for _, id := range ids {
		c.Status.Nodes[id-1] = &clusterpb.NodeEntry{Node: c.node(id).Node, Error: "refused"}
		c.node((id+1)%3 + 1).Supports = []*clusterpb.SupportEntry{{Node: uint64(id)}}
		c.agent(id).Problem = "refused"
		c.agent(id).Leaders = 0
	}
}

func (c *Cluster) drift() {
	c.node(2).Report = &metapb.NodeReport{
		Documents: []*metapb.DocumentStatus{{Name: "app", Differences: []string{"cache=1"}}},
	}
}

func (c *Cluster) rollOut(state metapb.OperationState, failure string) {
	rollout := &metapb.Rollout{Document: "app", Failure: failure}
	c.Records.Operations = []*metapb.Operation{{OpId: 7, State: state, Rollout: rollout}}
}

// askForObserver asks for an observer of orders on a node with the attribute reports.
func (c *Cluster) askForObserver() {
	reports := &metapb.Constraint{Kind: metapb.ConstraintKind_CONSTRAINT_KIND_REQUIRED, Value: "reports"}
	c.Records.Policies = []*metapb.PolicyRecord{{
		KeyspaceId: c.Records.Keyspaces[0].KeyspaceId,
		Placement:  &metapb.PlacementPolicy{Observers: 1, ObserverConstraints: []*metapb.Constraint{reports}},
	}}
}

func (c *Cluster) infer(down ...uint64) {
	*c = *Infer(c.Members, c.Records, func(id uint64) bool { return slices.Contains(down, id) })
}

// faults are applied to a healthy cluster, one at a time. testdata/problems.txt has the resulting problems.
var faults = []struct {
	name  string
	apply func(*Cluster)
}{
	{"no fault", func(*Cluster) {}},
	{"a node has stopped", func(c *Cluster) { c.stop(3) }},
	{"a node has left", func(c *Cluster) {
		c.stop(3)
		c.node(3).Node.State = metapb.NodeState_NODE_STATE_LEFT
	}},
	{"a process is paused", func(c *Cluster) {
		c.stop(3)
		c.node(3).Unresponsive = true
	}},
	{"a majority has stopped", func(c *Cluster) { c.stop(3, 2) }},
	{"a majority has stopped, and the index is unavailable", func(c *Cluster) {
		c.stop(3, 2)
		c.Ranges = []*clusterpb.RangeEntry{{Descriptor_: c.Records.Ranges[0], LeaderNode: 3}}
		c.Records = Records{}
		c.Gaps = []Gap{{Unchecked: "rollouts", Reason: "n3 does not answer"}}
	}},
	{"a range has a reachable leader, whatever the index says", func(c *Cluster) {
		c.stop(3, 2)
		c.Ranges = []*clusterpb.RangeEntry{{Descriptor_: c.Records.Ranges[0], LeaderNode: 1}}
	}},
	{"a rack has lost power", func(c *Cluster) {
		c.stop(3, 2, 1)
		for _, n := range c.Status.Nodes {
			n.Node.Locality = []*metapb.LocalityTier{{Key: "zone", Value: "b"}, {Key: "rack", Value: "7"}}
		}
	}},
	{"only the asked node misses a leader", func(c *Cluster) {
		c.node(1).Reachable = false
		c.agent(1).Leaders = 0
	}},
	{"a link is cut", func(c *Cluster) { c.node(1).Supports[0].Promised = false }},
	{"a suspect node answers", func(c *Cluster) { c.node(2).Node.State = metapb.NodeState_NODE_STATE_SUSPECT }},
	{"the health is unknown", func(c *Cluster) { c.Members = nil }},
	{"the health is out of date", func(c *Cluster) { c.Members.ToldBy = 0 }},
	{"a node has warnings", func(c *Cluster) {
		c.node(1).Warnings = []*clusterpb.Warning{
			{Kind: base.WarningSymptom, Cause: "no leader", Next: "wait"},
			{Cause: "expired", Next: "renew"},
			{Kind: base.WarningUnchecked, Cause: "no groups", Next: "ask again"},
		}
	}},
	{"a stopped node explains a symptom, but not the warning of a copy", func(c *Cluster) {
		c.stop(3)
		c.node(1).Warnings = []*clusterpb.Warning{{Kind: base.WarningSymptom, Cause: "no link to db3"}}
		c.agent(2).Warnings = []*clusterpb.Warning{{Subject: "orders/0", Cause: "the disk is full", Next: "look"}}
	}},
	{"alarms are raised", func(c *Cluster) { c.node(2).Alarms = []string{"NOSPACE", "CORRUPT"} }},
	{"the leader's database is detached", func(c *Cluster) {
		c.agent(1).Problem = "detached"
		c.agent(1).Leaders = 0
		c.node(1).Report = &metapb.NodeReport{Problem: "not attached"}
	}},
	{"a database is unhealthy", func(c *Cluster) { c.node(2).Report = &metapb.NodeReport{Problem: "read-only"} }},
	{"writes wait", func(c *Cluster) { c.agent(1).Blocked = 1 }},
	{"a copy lags", func(c *Cluster) { c.agent(1).OutOfSync = 1 }},
	{"the only other copy lags", func(c *Cluster) { c.agent(1).OutOfSync, c.agent(1).Alone = 1, 1 }},
	{"a witness is misplaced", func(c *Cluster) { c.agent(1).SharedZone = 1 }},
	{"a shard is hot", func(c *Cluster) { c.agent(1).HotShards = []uint32{0} }},
	{"backups fail", func(c *Cluster) {
		c.agent(1).BackupProblems = []*clusterpb.BackupProblem{
			{Kind: backup.ArchiveFailing, Shards: 3, Cause: "no space\nleft"},
			{Kind: backup.ArchiveLagging, Cause: "behind"},
			{Kind: backup.Failed, Cause: "denied"},
			{Kind: backup.Overdue, Cause: "missing"},
		}
	}},
	{"a disk fills", func(c *Cluster) { c.health(2).Load.Store.Used = 82 }},
	{"a node is slow", func(c *Cluster) { c.health(2).Slow = "disk syncs take 1s" }},
	{"a node flaps", func(c *Cluster) {
		c.health(2).Failovers = slices.Repeat([]*metapb.Failover{{Evidence: "n2 was silent"}}, 3)
	}},
	{"a clock is behind", func(c *Cluster) { c.node(2).UnixMicros -= time.Hour.Microseconds() }},
	{"a revision is ahead", func(c *Cluster) {
		c.Status.Ahead = []*clusterpb.KeyspaceAhead{{Keyspace: "app", Ranges: 2, RangeId: 7, LeadMicros: 36e8}}
	}},
	{"a range waits for its turn to move", func(c *Cluster) { c.Stuck = map[uint64]string{4: ""} }},
	{"ranges are stuck", func(c *Cluster) { c.Stuck = map[uint64]string{4: "no node", 100: "r100 cannot leave n3"} }},
	{"an observer has no node", func(c *Cluster) {
		c.askForObserver()
		c.Stuck = map[uint64]string{100: "no node"}
	}},
	{"a rollout has failed", func(c *Cluster) {
		c.rollOut(metapb.OperationState_OPERATION_STATE_PAUSED, "n2 refuses")
	}},
	{"the operator has paused a rollout", func(c *Cluster) {
		c.rollOut(metapb.OperationState_OPERATION_STATE_PAUSED, "")
	}},
	{"settings differ", (*Cluster).drift},
	{"settings differ during their rollout", func(c *Cluster) {
		c.drift()
		c.rollOut(metapb.OperationState_OPERATION_STATE_RUNNING, "")
	}},
	{"drills have failed, also in a dropped group", func(c *Cluster) {
		results := []*metapb.DrillResult{
			{Part: drill.Switchover, Outcome: drill.Passed},
			{Part: drill.Restore, Outcome: drill.Failed, UnixMicros: 1.8e15, Detail: "n2 cannot restore the shard"},
		}
		c.Records.Drills = []*metapb.DrillRecord{
			{KeyspaceId: c.Records.Keyspaces[0].KeyspaceId, Results: results}, {KeyspaceId: 99, Results: results},
		}
	}},
	{"inferred: no fault", func(c *Cluster) { c.infer() }},
	{"inferred: the leader is down", func(c *Cluster) { c.infer(1) }},
	{"inferred: the followers are down", func(c *Cluster) { c.infer(2, 3) }},
	{"the tiers of the localities differ", func(c *Cluster) {
		zone := &metapb.LocalityTier{Key: "zone", Value: "a"}
		c.node(1).Node.Locality = []*metapb.LocalityTier{{Key: "region", Value: "eu"}, zone}
		c.node(2).Node.Locality = []*metapb.LocalityTier{zone}
	}},
	{"inferred: a link is cut", func(c *Cluster) {
		c.health(1).Hears = []*metapb.PeerReport{{NodeId: 2}, {NodeId: 3, Supports: true}}
		c.infer()
	}},
}

func TestProblemsOfEachFault(t *testing.T) {
	const path = "testdata/problems.txt"
	var sections []string
	found := map[clusterpb.ProblemKind]bool{}
	for _, fault := range faults {
		c := healthyCluster()
		fault.apply(c)
		section := "# " + fault.name + "\n"
		for _, p := range Problems(c) {
			found[p.Kind] = true
			subjects, _ := json.Marshal(p.Subjects) // only numbers and strings
			section += fmt.Sprintf("%s %s\n  %s\n  next: %s\n", KindName(p.Kind), subjects, p.Cause, p.Next)
		}
		sections = append(sections, section)
	}
	if *rewrite {
		if err := os.WriteFile(path, []byte(strings.Join(sections, "\n")+"\n"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want := readFile(t, path)
	for _, section := range sections {
		if !strings.Contains(want, section+"\n") {
			t.Errorf("got\n%swant the section in %s (update it with -rewrite)", section, path)
		}
	}
	for _, kind := range Kinds() {
		if !found[kind] {
			t.Errorf("no fault causes a problem of the kind %s", KindName(kind))
		}
	}
}

func TestShardWithoutSuitableObserverIsMisplaced(t *testing.T) {
	const active, failed = metapb.NodeState_NODE_STATE_ACTIVE, metapb.NodeState_NODE_STATE_FAILED
	for _, tc := range []struct {
		name     string
		observer *metapb.NodeRecord
		want     bool
	}{
		{"no observer", nil, true},
		{"a suitable observer", &metapb.NodeRecord{NodeId: 4, State: active, Attributes: []string{"reports"}}, false},
		{"a failed observer", &metapb.NodeRecord{NodeId: 4, State: failed, Attributes: []string{"reports"}}, true},
		{"an excluded observer", &metapb.NodeRecord{NodeId: 4, State: active}, true},
	} {
		c := healthyCluster()
		c.askForObserver()
		d := c.Records.Ranges[1]
		if tc.observer != nil {
			c.Members.Nodes = append(c.Members.Nodes, &clusterpb.NodeInfo{Record: tc.observer})
			d.Replicas = append(d.Replicas,
				&metapb.Replica{NodeId: 4, Role: metapb.ReplicaRole_REPLICA_ROLE_LEARNER, Kind: desc.Observer})
		}
		if got := NewPlacement(c.Members, c.Records).Misplaced(d, 1 /* leader */); got != tc.want {
			t.Errorf("Misplaced with %s: got %t, want %t", tc.name, got, tc.want)
		}
	}
}

func TestEachKindIsDocumented(t *testing.T) {
	page := readFile(t, "../../docs/reference/problems.md")
	for _, kind := range Kinds() {
		if !strings.Contains(page, "\n| `"+KindName(kind)+"` |") {
			t.Errorf("docs/reference/problems.md has no row for %s", KindName(kind))
		}
	}
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}
