package decide

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
)

const (
	active   = metapb.NodeState_NODE_STATE_ACTIVE
	replaced = metapb.NodeState_NODE_STATE_REPLACED
	left     = metapb.NodeState_NODE_STATE_LEFT
)

// members returns the nodes 1 to count, of the pods db-0 and so on.
func members(count int) (nodes []*metapb.NodeRecord) {
	for i := range count {
		nodes = append(nodes, &metapb.NodeRecord{NodeId: uint64(i + 1), Name: fmt.Sprint("db-", i), State: active})
	}
	return nodes
}

// rangeOn returns the index of one range, which has a voter on each node.
func rangeOn(nodes ...uint64) []*clusterpb.IndexedRange {
	d := &metapb.RangeDescriptor{RangeId: 7, Shard: &metapb.ShardSettings{Group: "pg"}}
	for _, n := range nodes {
		d.Replicas = append(d.Replicas, &metapb.Replica{NodeId: n, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER})
	}
	return []*clusterpb.IndexedRange{{Descriptor_: d, Keyspace: "pg"}}
}

// readyPods returns ready pods of a revision.
func readyPods(count int, revision string) Pods {
	pods := Pods{Revision: revision}
	for i := range count {
		pods.All = append(pods.All, Pod{Name: fmt.Sprint("db-", i), UID: "uid", Revision: revision, Ready: true})
	}
	return pods
}

func wantReason(t *testing.T, name, got, want string) {
	t.Helper()
	if !strings.Contains(got, want) || want == "" && got != "" {
		t.Errorf("%s: got the reason %q, want %q", name, got, want)
	}
}

func TestHowToStart(t *testing.T) {
	running := State{Cluster: "c1", Removed: []uint64{4}}
	for name, c := range map[string]struct {
		ordinal int
		member  *Member
		state   State
		want    Start
	}{
		"founder":                      {2, nil, State{Replicas: 3}, Bootstrap},
		"only pod":                     {0, nil, State{Replicas: 1}, Bootstrap},
		"second of two pods":           {1, nil, State{Replicas: 2}, Join},
		"fourth pod of a new cluster":  {3, nil, State{Replicas: 4}, Join},
		"empty volume of a founder":    {0, nil, running, Join},
		"member":                       {0, &Member{"c1", 1}, running, Resume},
		"member whose state was lost":  {0, &Member{"c1", 1}, State{}, Resume},
		"store of a removed node":      {3, &Member{"c1", 4}, running, Join},
		"store from before a disaster": {3, &Member{"c0", 1}, running, Join},
	} {
		if got := HowToStart(c.ordinal, c.member, c.state); got != c.want {
			t.Errorf("%s: got %d, want %d", name, got, c.want)
		}
	}
}

func TestPodsTakeTurnsToJoin(t *testing.T) {
	pods := readyPods(4, "a").All
	pods[0].Request = Empty
	pods[1].Request = Joining
	pods[3].Request = HasFiles
	for previous, want := range map[string]string{"": "db-0", "db-0": "db-3", "db-3": "db-0", "db-9": "db-0"} {
		if got := NextToAdmit(pods, previous); got == nil || got.Name != want {
			t.Errorf("after %q: got %v, want %s", previous, got, want)
		}
	}
	if got := NextToAdmit(pods[1:3], ""); got != nil {
		t.Errorf("got %v, although no pod waits", got)
	}
}

func TestNodeIsReplacedOnlyWithMajority(t *testing.T) {
	entries := func(change func([]*clusterpb.NodeEntry)) (all []*clusterpb.NodeEntry) {
		for _, n := range members(5) {
			all = append(all, &clusterpb.NodeEntry{Node: n, Reachable: true})
		}
		change(all)
		return all
	}
	well := entries(func([]*clusterpb.NodeEntry) {})
	down := entries(func(all []*clusterpb.NodeEntry) { all[1].Reachable = false })
	gone := entries(func(all []*clusterpb.NodeEntry) { all[1].Node.State = replaced })
	index := rangeOn(1, 2, 3)
	wantReason(t, "all others are up", WhyNotAdmit("db-0", well, index), "")
	wantReason(t, "a second replica is down", WhyNotAdmit("db-0", down, index), "r7 of pg has no majority")
	wantReason(t, "a second node was just replaced", WhyNotAdmit("db-0", gone, index), "no majority")
	wantReason(t, "the node has no replica", WhyNotAdmit("db-3", down, index), "")
	wantReason(t, "the pod is new", WhyNotAdmit("db-5", down, index), "")
}

func TestReadiness(t *testing.T) {
	nodes := append(members(3), &metapb.NodeRecord{NodeId: 4, Name: "db-0", State: active})
	nodes[0].State = replaced
	wantReason(t, "a vote is still lost", WhyNotSettled("db-0", nodes, rangeOn(1, 2, 3)), "former node")
	wantReason(t, "the vote is replaced", WhyNotSettled("db-0", nodes, rangeOn(4, 2, 3)), "")
	wantReason(t, "another pod has lost it", WhyNotSettled("db-1", nodes, rangeOn(1, 2, 3)), "")

	three := &metapb.PlacementPolicy{Replicas: 3}
	wantReason(t, "spare", WhyNotSpare(4, rangeOn(1, 2, 3), three), "")
	wantReason(t, "needed spare", WhyNotSpare(4, rangeOn(2, 3), three), "2 of 3 voters")
	wantReason(t, "copy", WhyNotSpare(3, rangeOn(1, 2, 3), three), "neither leads nor streams")
	withWitness := rangeOn(1, 2, 3)
	withWitness[0].Descriptor_.Replicas[2].Kind = desc.Witness
	wantReason(t, "witness", WhyNotSpare(3, withWitness, &metapb.PlacementPolicy{Replicas: 2, Witnesses: 1}), "")
}

func TestPodWithSeveralShardsNeedsOnlyItsVotingCopies(t *testing.T) {
	servers := []Server{{0, "cloning"}, {1, RoleStandby}, {2, RolePrimary}, {3, RoleStandby}}
	for n, want := range []string{"", "cloning", RoleStandby, RolePrimary, RolePrimary} {
		if got := RoleOf(servers[:n]); got != want || AllServe(servers[:n]) {
			t.Errorf("%v: got the role %q, want %q, and not all serving", servers[:n], got, want)
		}
	}
	first := rangeOn(1, 2, 3)
	wantReason(t, "voter", WhyNotVoting(3, first, servers), "neither leads nor streams")
	wantReason(t, "voter that streams", WhyNotVoting(3, first, []Server{{0, RoleStandby}}), "")
	first[0].Descriptor_.Replicas[2].Role = metapb.ReplicaRole_REPLICA_ROLE_LEARNER
	wantReason(t, "new copy", WhyNotVoting(3, first, servers), "")
}

func TestSurplusOmitsRemovedAndForeignNodes(t *testing.T) {
	nodes := append(members(5), &metapb.NodeRecord{NodeId: 6, Name: "machine-7", State: active})
	nodes[4].State = left
	if got := Surplus("db", 3, nodes); !slices.Equal(got, []uint64{4}) {
		t.Errorf("got %v, want [4]", got)
	}
}

func TestRolloutSteps(t *testing.T) {
	revisions := map[*metapb.Operation]string{}
	restart := func(revision string, state metapb.OperationState, failure string) *metapb.Operation {
		r := &metapb.Rollout{Failure: failure, Reverting: failure != ""}
		op := &metapb.Operation{State: state, Rollout: r}
		revisions[op] = revision
		return op
	}
	const (
		running = metapb.OperationState_OPERATION_STATE_RUNNING
		failed  = metapb.OperationState_OPERATION_STATE_FAILED
		done    = metapb.OperationState_OPERATION_STATE_DONE
	)
	all := readyPods(3, "b")
	half := readyPods(3, "a")
	half.Revision = "b"
	half.All[0].Revision = "b"
	half.All[1].Role = RolePrimary
	broken := Pods{slices.Clone(half.All), "b"}
	broken.All[0].Ready = false
	for name, c := range map[string]struct {
		recorded Outcome
		pods     Pods
		op       *metapb.Operation
		want     string
	}{
		"nothing to do":                 {Outcome{}, all, nil, "done 0 false"},
		"the primary is last":           {Outcome{"a", Done, ""}, half, nil, "waiting 3 false"},
		"a pod has passed":              {Outcome{}, half, restart("b", done, ""), "waiting 3 false"},
		"it has passed, but is unready": {Outcome{}, broken, restart("b", done, ""), "waiting 0 false"},
		"the last pod is baking":        {Outcome{}, all, restart("b", running, ""), "waiting 0 false"},
		"the last pod has failed":       {Outcome{}, all, restart("b", failed, "slow"), "failed 0 false"},
		"a failure before the end":      {Outcome{}, half, restart("b", running, "down"), "failed 0 false"},
		"a rollback cancels":            {Outcome{}, half, restart("c", running, ""), "waiting 0 true"},
		"another revision has failed":   {Outcome{"c", Failed, ""}, half, restart("c", failed, "x"), "waiting 3 false"},
		"a failure outlasts its cause":  {Outcome{"b", Failed, ""}, half, nil, "failed 0 false"},
	} {
		s := State{Rollout: c.recorded, Restart: &Restart{Revision: revisions[c.op]}}
		step := NextRolloutStep(s, c.pods, members(3), c.op)
		if got := fmt.Sprint(step.Outcome.Phase, " ", step.Restart, " ", step.Cancel); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

func TestRestartFindsOnlyItsOwnOperation(t *testing.T) {
	restartOf := func(id uint64, nodes ...uint64) *metapb.Operation {
		r := &metapb.Rollout{Kind: metapb.RolloutKind_ROLLOUT_KIND_RESTART, Scope: nodes}
		return &metapb.Operation{OpId: id, Rollout: r}
	}
	ops := []*metapb.Operation{restartOf(1, 7)}
	r := NewRestart("b", 7, ops)
	ops = append(ops, &metapb.Operation{OpId: 2}, restartOf(3, 7, 8))
	if got := r.Find(ops); got != nil {
		t.Errorf("got %v before the start", got)
	}
	if got := r.Find(append(ops, restartOf(4, 7))).GetOpId(); got != 4 {
		t.Errorf("got the operation %d, want 4", got)
	}
}

// TestFailedRevisionGetsNoFurtherPod repeats Helm commands and steps of the manager, while pods fail and recover.
func TestFailedRevisionGetsNoFurtherPod(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		pods := readyPods(3, "good")
		pods.Revision = "bad"
		pods.All[0].Revision = "bad"
		s := State{Rollout: Outcome{"bad", Failed, "a gate has failed"}}
		for range 10 {
			for i := range pods.All {
				pods.All[i].Ready = rapid.Bool().Draw(t, "ready")
			}
			if rapid.Bool().Draw(t, "helm") {
				s = Retry(s, pods)
			}
			step := NextRolloutStep(s, pods, members(3), nil)
			s.Rollout = step.Outcome
			now := time.Unix(1000, 0)
			if stuck := Stuck(s, pods, now, now); step.Restart != 0 || len(stuck) > 0 {
				t.Fatalf("restarts %v, and deletes %v", step.Restart, stuck)
			}
			if phase, _ := Verdict(s, pods, "digest"); phase != Failed {
				t.Fatalf("got the verdict %s, want a failure", phase)
			}
		}
	})
}

func TestOnlyPodsThatWereBrokenBeforeAreDeletedDirectly(t *testing.T) {
	began := time.Unix(1000, 0)
	pods := readyPods(5, "a")
	pods.Revision = "b"
	for i, since := range []time.Duration{-time.Minute, -time.Minute, -time.Second, time.Second} {
		pods.All[i].Ready = false
		pods.All[i].UnreadySince = began.Add(since)
	}
	pods.All[1].Role = RolePrimary
	for after, want := range map[time.Duration]string{0: "db-0 ", time.Hour: "db-0 db-2 "} {
		got := ""
		for _, p := range Stuck(State{}, pods, began, began.Add(after)) {
			got += p.Name + " "
		}
		if got != want {
			t.Errorf("after %s: got %q, want %q", after, got, want)
		}
	}
	pods.All[2].Revision = "b"
	if got := Stuck(State{}, pods, began, began.Add(time.Hour)); len(got) > 0 {
		t.Errorf("got %v, although the new revision was already broken", got)
	}
}

// TestSuccessNeedsEveryResult checks that no stale or missing result lets a Helm command succeed.
func TestSuccessNeedsEveryResult(t *testing.T) {
	outcomes := rapid.Custom(func(t *rapid.T) Outcome {
		return Outcome{
			About: rapid.SampledFrom([]string{"old", "new"}).Draw(t, "about"),
			Phase: rapid.SampledFrom([]Phase{"", Waiting, Done, Failed}).Draw(t, "phase"),
		}
	})
	rapid.Check(t, func(t *rapid.T) {
		s := State{Rollout: outcomes.Draw(t, "rollout"), Declaration: outcomes.Draw(t, "declaration")}
		pods := readyPods(3, "new")
		pods.All[2].Ready = rapid.Bool().Draw(t, "ready")
		want := s.Rollout.Is("new", Done) && s.Declaration.Is("new", Done) && pods.All[2].Ready
		if phase, reason := Verdict(s, pods, "new"); (phase == Done) != want {
			t.Fatalf("got %s (%s), want success: %t", phase, reason, want)
		}
	})
}

func TestMoreCopiesWaitForTheirPods(t *testing.T) {
	nodes := members(3)
	for _, n := range nodes {
		n.Agents = []*metapb.StorageAgent{{Group: "pg"}}
	}
	pods := readyPods(3, "a")
	wantReason(t, "growth", WhyNotDeclare("pg", Copies{1, 3}, pods, nodes[:2]), "2 have joined")
	wantReason(t, "all have joined", WhyNotDeclare("pg", Copies{1, 3}, pods, nodes), "")
	wantReason(t, "a node is lost", WhyNotDeclare("pg", Copies{3, 3}, pods, nodes[:2]), "")
	wantReason(t, "too few pods", WhyNotDeclare("pg", Copies{3, 5}, pods, nodes), "")
	wantReason(t, "new database", WhyNotDeclare("pg", Copies{0, 3}, pods, nodes[:2]), "")
}

func TestOnlyReleaseWithoutSpareVoteRestartsWithDowntime(t *testing.T) {
	for name, c := range map[string]struct {
		pods   int
		policy *metapb.PlacementPolicy
		want   bool
	}{
		"one pod":          {1, nil, true},
		"no database":      {3, nil, false},
		"one copy":         {3, &metapb.PlacementPolicy{Replicas: 1}, true},
		"three copies":     {3, &metapb.PlacementPolicy{Replicas: 3}, false},
		"two with witness": {3, &metapb.PlacementPolicy{Replicas: 2, Witnesses: 1}, false},
	} {
		if got := RestartNeedsDowntime(readyPods(c.pods, "a"), c.policy); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}

func TestValuesWaitForTheirJobUnlessItIsAHook(t *testing.T) {
	s := State{Accepted: "a", Refused: Outcome{About: "b", Phase: Failed, Reason: "too few pods"}}
	for job, want := range map[string]Phase{"": Done, "a": Done, "b": Failed, "c": Waiting} {
		if got, reason := s.Acceptance(job); got != want {
			t.Errorf("Job %q: got %s (%s), want %s", job, got, reason, want)
		}
	}
}

func TestRestoreThatHadNoEffectIsNoticed(t *testing.T) {
	done := Restore{URL: "s3://bucket/shop", Time: "2026-03-01T14:05:00Z"}
	for request, want := range map[Restore]bool{
		{}:              false,
		done:            false,
		{URL: done.URL}: true,
		{URL: "s3://bucket/blog", Time: done.Time}: true,
	} {
		if got := (State{Restored: done}).Ignores(request); got != want {
			t.Errorf("%+v: got %t, want %t", request, got, want)
		}
	}
	if !(State{}).Ignores(done) {
		t.Error("a database that started empty passes for a restored one")
	}
}

func TestHarmfulHelmCommandsAreRefused(t *testing.T) {
	from := Restore{URL: "s3://bucket/shop?region=eu-west-1"}
	clone := State{Version: "0.5.0", Cluster: "c", Restored: from}
	successor := State{Version: "0.5.0", Cluster: "c", Restored: Restore{URL: from.URL, TakeOver: true}}
	for name, c := range map[string]struct {
		state       State
		backup      string
		restore     Restore
		uninstalled bool
		want        string
	}{
		"a clone stays one":              {state: clone, restore: from},
		"a clone gets its own backups":   {state: clone, backup: "s3://bucket/shop-staging"},
		"a clone writes to its original": {state: clone, backup: "s3://bucket/shop/", want: "choose another path"},
		"the values forget the clone":    {state: clone, want: "keep restore.url"},
		"a successor keeps the backups":  {state: successor, backup: from.URL},
		"the pods of 0.4 run":            {state: State{Cluster: "c"}, want: "helm uninstall"},
		"0.4 was uninstalled":            {state: State{Cluster: "c"}, uninstalled: true},
		"the state was deleted":          {},
	} {
		got := c.state.WhyNotUpgrade(c.backup, c.restore, !c.uninstalled)
		if (got == "") != (c.want == "") || !strings.Contains(got, c.want) {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
