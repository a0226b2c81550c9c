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

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/backup"
	"github.com/cairndb/cairn/meta/shards/drill"
)

var rewrite = flag.Bool("rewrite", false, "rewrite the golden file")

// healthyCluster has the nodes db1 to db3, which hold the first ranges and the shard orders/0. db1 leads them all.
func healthyCluster() *Cluster {
	orders := &metapb.KeyspaceRecord{
		Name:       "orders",
		KeyspaceId: uint64(base.KeyspaceID(9).AsManaged()),
		ShardGroup: &metapb.ShardGroup{Shards: 1},
		First:      &metapb.RangeDescriptor{RangeId: 100},
	}
	group := &clusterpb.ShardGroupStatus{Record: orders, Shards: 1}
	c := &Cluster{
		Status:  &clusterpb.StatusResponse{ShardGroups: []*clusterpb.ShardGroupStatus{group}},
		Members: &clusterpb.ListNodesResponse{ToldBy: 1},
		Records: Records{
			Read:      true,
			Keyspaces: []*metapb.KeyspaceRecord{orders},
			Policies: []*metapb.PolicyRecord{
				{KeyspaceId: orders.KeyspaceId, ShardGroup: "orders", Placement: &metapb.PlacementPolicy{}},
			},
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
	for id := range uint64(3) {
		c.Records.Ranges = append(c.Records.Ranges, &metapb.RangeDescriptor{RangeId: id + 1, KeyspaceId: id + 1})
	}
	for i, name := range []string{"db1", "db2", "db3"} {
		id := uint64(i + 1)
		record := &metapb.NodeRecord{NodeId: id, Name: name, State: metapb.NodeState_NODE_STATE_ACTIVE}
		record.Agents = []*metapb.StorageAgent{{Group: "orders"}}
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

func (c *Cluster) shard() *metapb.RangeDescriptor { return c.Records.Ranges[1] }

// judge derives the verdicts from the reports that the reachable nodes would give, unless the cluster has verdicts.
func (c *Cluster) judge() {
	if c.Verdicts != nil {
		return
	}
	for _, d := range c.Records.Ranges {
		e := &clusterpb.RangeEntry{Descriptor_: d, LeaderNode: 1}
		for _, r := range d.Replicas {
			reachable := c.node(int(r.NodeId)).Reachable
			e.Replicas = append(e.Replicas, &clusterpb.ReplicaEntry{Node: r.NodeId, Reachable: reachable})
		}
		c.Ranges = append(c.Ranges, e)
	}
	c.Verdicts = JudgeReplicas(c)
}

// stick makes a scheduler report that a range cannot move.
func (c *Cluster) stick(id uint64, reason string) {
	c.judge()
	for _, t := range c.Verdicts.Totals {
		if t.Ranges[0] == id {
			t.Stuck = reason
		}
	}
}

// useInSyncSet gives the shard an in-sync set. Each word describes the replica on the next node.
func (c *Cluster) useInSyncSet(replicas string) {
	c.shard().Shard.Acks = metapb.ShardAcks_SHARD_ACKS_IN_SYNC
	for i, word := range strings.Fields(replicas) {
		switch r := c.shard().Replicas[i]; word {
		case "in":
			r.Sync = desc.InSync
		case "witness":
			r.Kind = desc.Witness
			c.Records.Policies[0].Placement = &metapb.PlacementPolicy{Replicas: 2, Witnesses: 1}
		}
	}
}

func (c *Cluster) placeInZones(zones ...string) {
	for i, zone := range zones {
		c.node(i + 1).Node.Locality = []*metapb.LocalityTier{{Key: "zone", Value: zone}}
	}
}

func (c *Cluster) stop(ids ...int) {
	for _, id := range ids {
		c.Status.Nodes[id-1] = &clusterpb.NodeEntry{Node: c.node(id).Node, Error: "refused"}
		c.node((id+1)%3 + 1).Supports = []*clusterpb.SupportEntry{{Node: uint64(id)}}
		detach(c.agent(id))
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
	c.Records.Policies[0].Placement = &metapb.PlacementPolicy{
		Observers:           1,
		ObserverConstraints: []*metapb.Constraint{reports},
	}
}

func (c *Cluster) infer(down ...uint64) {
	inferred, _ := Infer(c.Members, c.Records, func(id uint64) bool { return slices.Contains(down, id) })
	*c = *inferred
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
		detach(c.agent(1))
		c.agent(1).Leaders = 0
		c.node(1).Report = &metapb.NodeReport{Problem: "not attached"}
	}},
	{"a database is unhealthy", func(c *Cluster) { c.node(2).Report = &metapb.NodeReport{Problem: "read-only"} }},
	{"two databases are detached", func(c *Cluster) {
		detach(c.agent(2))
		detach(c.agent(3))
	}},
	{"one database refuses its node, and another hangs", func(c *Cluster) {
		detach(c.agent(2))
		c.agent(2).Refusal = "the storage belongs to node 7, not 2"
		c.agent(3).Problem = "context deadline exceeded"
	}},
	{"writes wait", func(c *Cluster) {
		c.useInSyncSet("in in witness")
		c.shard().Shard.MinCopies = 2
		detach(c.agent(2))
	}},
	{"a copy lags", func(c *Cluster) { c.useInSyncSet("in in out") }},
	{"the only other copy lags", func(c *Cluster) { c.useInSyncSet("in out witness") }},
	{"a witness is misplaced", func(c *Cluster) {
		c.useInSyncSet("in in witness")
		c.placeInZones("a", "b", "a")
	}},
	{"a copy was never added", func(c *Cluster) { c.Records.Policies[0].Placement.Replicas = 5 }},
	{"a zone is gone", func(c *Cluster) {
		c.placeInZones("a", "b", "a")
		promises := map[uint64]string{c.shard().KeyspaceId: "zone"}
		c.Records.Policies = append(c.Records.Policies, &metapb.PolicyRecord{DefaultPromises: promises})
	}},
	{"the zones are unknown", func(c *Cluster) { c.Records.Policies[0].Placement.Survive = "zone" }},
	{"a shard is paused", func(c *Cluster) { c.shard().Shard.Paused = true }},
	{"a constraint is violated", func(c *Cluster) {
		ssd := &metapb.Constraint{Kind: metapb.ConstraintKind_CONSTRAINT_KIND_REQUIRED, Value: "ssd", Replicas: 1}
		c.Records.Policies[0].Placement.Constraints = []*metapb.Constraint{ssd}
	}},
	{"a creation was interrupted", func(c *Cluster) {
		c.Records.Keyspaces[0].ShardGroup.Shards = 2
		c.Records.Keyspaces[0].State = metapb.KeyspaceState_KEYSPACE_STATE_CREATING
	}},
	{"a shard is missing in the index", func(c *Cluster) { c.Records.Keyspaces[0].ShardGroup.Shards = 2 }},
	{"no scheduler has a verdict", func(c *Cluster) { c.Verdicts = &kvpb.Verdicts{} }},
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
	{"ranges are stuck", func(c *Cluster) {
		c.stick(4, "no node")
		c.stick(100, "r100 cannot leave n3")
	}},
	{"an observer has no node", func(c *Cluster) {
		c.askForObserver()
		c.stick(100, "no node")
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
		c.judge()
		isBroken := func(p *clusterpb.Promise) bool { return !p.Kept }
		if !c.inferred && len(Problems(c)) == 0 && slices.ContainsFunc(Promises(c), isBroken) {
			t.Errorf("%s: got no problems, although a promise is broken: %v", fault.name, Promises(c))
		}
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

func TestShardWithoutSuitableObserverHasToMove(t *testing.T) {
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
		if d := c.shard(); tc.observer != nil {
			tc.observer.Agents = c.node(1).Node.Agents
			c.Members.Nodes = append(c.Members.Nodes, &clusterpb.NodeInfo{Record: tc.observer})
			d.Replicas = append(d.Replicas,
				&metapb.Replica{NodeId: 4, Role: metapb.ReplicaRole_REPLICA_ROLE_LEARNER, Kind: desc.Observer})
		}
		_, judge := Infer(c.Members, c.Records, func(uint64) bool { return false })
		if got := judge(100).Motive; (got == allocator.MotiveObserver) != tc.want {
			t.Errorf("%s: got the motive %d, want an observer: %t", tc.name, got, tc.want)
		}
	}
}

func TestVerdictsMustNotRelyOnSilentNode(t *testing.T) {
	status := &clusterpb.StatusResponse{Nodes: []*clusterpb.NodeEntry{
		{Node: &metapb.NodeRecord{NodeId: 1, State: metapb.NodeState_NODE_STATE_ACTIVE}, Reachable: true},
		{Node: &metapb.NodeRecord{NodeId: 2, State: metapb.NodeState_NODE_STATE_SUSPECT}},
	}}
	if !ReliesOnSilentNode(&kvpb.Verdicts{LiveNodes: []uint64{1, 1, 2}}, status) {
		t.Error("the verdicts count although one scheduler has not heard that n2 is suspect")
	}
	if ReliesOnSilentNode(&kvpb.Verdicts{LiveNodes: []uint64{1, 1}}, status) {
		t.Error("the verdicts do not count although all schedulers know that n2 is suspect")
	}
}

func TestRepairHasProgressAndTimeLeft(t *testing.T) {
	c := healthyCluster()
	id := c.shard().KeyspaceId
	c.Verdicts = &kvpb.Verdicts{
		Totals: []*kvpb.VerdictTotal{{KeyspaceId: id, Count: 6, Working: 2, Wanted: 3, MissingBytes: 600}},
		Repairs: []*kvpb.RepairProgress{
			{KeyspaceId: id, CopiesInFlight: 2, CopiesDone: 1, BytesInFlight: 100, BytesDone: 100, ElapsedMicros: 10},
			{KeyspaceId: id, CopiesDone: 3, BytesDone: 300, ElapsedMicros: 20},
		},
	}
	want := &clusterpb.Repair{
		CopiesMissing: 6, CopiesInFlight: 2, CopiesDone: 4, BytesLeft: 500, BytesDone: 500, LeftMicros: 30,
	}
	if got := Promises(c)[4].Repair; !proto.Equal(got, want) {
		t.Errorf("got {%v}, want {%v}", got, want)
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

func detach(a *clusterpb.AgentStatus) {
	a.Problem = "the storage agent is not attached"
	a.Detached = true
}
