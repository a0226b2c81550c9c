package drill

import (
	"fmt"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// facts adds shortcuts to Facts.
type facts struct {
	*clusterpb.ShardStatus
	leader *clusterpb.CopyStatus
	Facts
}

// healthy returns a shard with a repository and three copies, which n1 leads.
func healthy() *facts {
	d := &metapb.RangeDescriptor{RangeId: 7, Shard: &metapb.ShardSettings{}}
	f := &facts{ShardStatus: &clusterpb.ShardStatus{Descriptor_: d}}
	f.Last = &metapb.DrillRecord{}
	for id := uint64(1); id <= 3; id++ {
		d.Replicas = append(d.Replicas,
			&metapb.Replica{ReplicaId: id, NodeId: id, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER})
		f.Copies = append(f.Copies, &clusterpb.CopyStatus{NodeId: id, Position: &metapb.ShardPosition{}})
	}
	f.leader = f.Copies[0]
	f.leader.Serves = true
	f.leader.Archive = &metapb.ShardArchive{Repository: "s3"}
	f.leader.Followers = []*clusterpb.FollowerStatus{{ReplicaId: 2, CaughtUp: true}, {ReplicaId: 3, CaughtUp: true}}
	return f
}

func (f *facts) hold(node uint64) {
	f.Operations = []*metapb.Operation{{State: metapb.OperationState_OPERATION_STATE_RUNNING, Nodes: []uint64{node}}}
}

func (f *facts) restored(outcomes ...metapb.DrillOutcome) {
	for _, outcome := range outcomes {
		Update(f.Last, &metapb.DrillResult{Part: Restore, Outcome: outcome, NodeId: 2})
	}
}

func TestPlanRunsOnlyWhatIsSafe(t *testing.T) {
	for _, c := range []struct {
		name, want string // the node or the outcome of each part
		change     func(*facts)
	}{
		{"healthy", "n2 n2", func(*facts) {}},
		{"a follower is behind", "skipped skipped", func(f *facts) { f.leader.Followers[1].CaughtUp = false }},
		{"a follower has stalled", "skipped skipped", func(f *facts) { f.leader.Followers[1].Stalled = true }},
		{"a node is silent", "skipped skipped", func(f *facts) { f.Copies = f.Copies[:2] }},
		{"a witness", "n3 n3", func(f *facts) {
			f.Descriptor_.Shard.Acks = metapb.ShardAcks_SHARD_ACKS_IN_SYNC
			f.Descriptor_.Replicas[1].Kind = desc.Witness
		}},
		{"two copies", "skipped n2", func(f *facts) { f.Descriptor_.Replicas = f.Descriptor_.Replicas[:2] }},
		{"a silent witness", "skipped skipped", func(f *facts) {
			f.Descriptor_.Replicas[2].Kind = desc.Witness
			f.Copies = f.Copies[:2]
		}},
		{"a silent observer", "n2 n2", func(f *facts) {
			f.Descriptor_.Replicas = append(f.Descriptor_.Replicas, &metapb.Replica{
				ReplicaId: 4, NodeId: 4, Role: metapb.ReplicaRole_REPLICA_ROLE_LEARNER, Kind: desc.Observer,
			})
		}},
		{"one copy", "inapplicable n1", func(f *facts) { f.Descriptor_.Replicas = f.Descriptor_.Replicas[:1] }},
		{"no repository", "n2 inapplicable", func(f *facts) { f.leader.Archive = nil }},
		{"a backup runs", "skipped n2", func(f *facts) {
			f.leader.Backups = &clusterpb.BackupStatus{RunningSinceUnixMicros: 1}
		}},
		{"a node of the shard may stop", "skipped n2", func(f *facts) { f.hold(3) }},
		{"another node may stop", "n2 n2", func(f *facts) { f.hold(4) }},
		{"a follower must not lead", "n3 n2", func(f *facts) { f.CannotLead = map[base.NodeID]string{2: "never"} }},
		{"no follower has room", "n2 skipped", func(f *facts) {
			f.CannotRestore = map[base.NodeID]string{2: "full", 3: "full"}
		}},
		{"data is not replicated", "skipped n2", func(f *facts) { f.Losses = []string{"unlogged tables"} }},
		{"after a success", "n2 n3", func(f *facts) { f.restored(Failed, Passed) }},
		{"after a failure", "n2 n2", func(f *facts) { f.restored(Passed, Failed, Skipped) }},
		{"after the repository was removed", "n2 n2", func(f *facts) { f.restored(Passed, Inapplicable) }},
		{"paused", "refused", func(f *facts) { f.Descriptor_.Shard.Paused = true }},
		{"a silent database", "refused", func(f *facts) { f.leader.Position = nil }},
		{"no answer at all", "refused", func(f *facts) { f.ShardStatus = &clusterpb.ShardStatus{} }},
	} {
		f := healthy()
		c.change(f)
		got := "refused"
		f.Status = f.ShardStatus
		if Check(f.Status) == nil {
			p := NewPlan(f.Facts)
			got = summarize(p.Switchover) + " " + summarize(p.Restore)
		}
		if got != c.want {
			t.Errorf("%s: got %s, want %s", c.name, got, c.want)
		}
	}
}

func summarize(r *metapb.DrillResult) string {
	if r.Outcome == Planned {
		return fmt.Sprint("n", r.NodeId)
	}
	return OutcomeName(r.Outcome)
}

func TestLedgerPassesOnlyIfAllAcknowledgedRowsAreFound(t *testing.T) {
	for _, c := range []struct {
		acknowledged, found []uint64
		want                metapb.DrillOutcome
	}{
		{[]uint64{1, 3}, []uint64{3, 2, 1}, Passed},
		{[]uint64{1, 3}, []uint64{1, 1, 2}, Failed},
		{nil, nil, Failed},
	} {
		var ledger Ledger
		for _, row := range c.acknowledged {
			ledger.OnAcknowledged(row, 0 /* now */)
		}
		result := &metapb.DrillResult{}
		ledger.Judge(result, c.found, "done")
		if result.Outcome != c.want {
			t.Errorf("acknowledged %v, found %v: got %v, want %s", c.acknowledged, c.found, result, c.want)
		}
	}
}
