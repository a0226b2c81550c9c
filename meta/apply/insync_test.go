package apply_test

import (
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/raftgroup"
)

func TestApplyGuardsInSyncSet(t *testing.T) {
	const term, replicas = apply.InitialTerm + 1, "in-sync in-sync joining out witness"
	led, leaderless := desctest.InSyncShard(replicas, term), desctest.InSyncShard(replicas, term-1)
	newer, needsAll, lossy := desc.Clone(led), desc.Clone(led), desc.Clone(leaderless)
	newer.Generation, needsAll.Shard.MinCopies, lossy.Shard.AcceptLoss = 2, 3, true

	move := func(d *metapb.RangeDescriptor, id base.ReplicaID, to metapb.SyncState) string {
		r := proto.CloneOf(desc.Replica(d, id))
		r.Sync = to
		c := &kvpb.ChangeCopies{ExpectedGeneration: 1, Epoch: d.ShardLeader.Epoch, Replicas: []*metapb.Replica{r}}
		return outcomeInShard(t, d, &kvpb.Command{Body: &kvpb.Command_ChangeCopies{ChangeCopies: c}}, nil)
	}
	open := func(d *metapb.RangeDescriptor, id uint64, out ...uint64) string {
		leader := &metapb.ShardLeader{Epoch: d.ShardLeader.Epoch + 1, ReplicaId: id}
		c := &kvpb.SetShardLeader{Leader: leader, ExpectedGeneration: 1, Out: out}
		return outcomeInShard(t, d, &kvpb.Command{Body: &kvpb.Command_SetShardLeader{SetShardLeader: c}}, nil)
	}
	type step func(*metapb.RangeDescriptor, base.ReplicaID) (*metapb.RangeDescriptor, error)
	change := func(d *metapb.RangeDescriptor, take step, id base.ReplicaID) string {
		next, err := take(d, id)
		must(t, err)
		cmd, cc, err := apply.Change(d, next)
		must(t, err)
		return outcomeInShard(t, d, cmd, cc)
	}
	moving := desctest.InSyncShard("in-sync in-sync witness learner,in-sync learner,joining", term-1)
	promote := func(take step, id base.ReplicaID) string {
		next, err := take(moving, id)
		must(t, err)
		cmd, cc, err := apply.Change(moving, next)
		must(t, err)
		cmd.GetChangeReplicas().PromotesInSync = true
		return outcomeInShard(t, moving, cmd, cc)
	}
	swap := func(d *metapb.RangeDescriptor, id base.ReplicaID) (*metapb.RangeDescriptor, error) {
		return desc.BeginSwap(d, id, 2)
	}
	forked := desc.Fork(lossy)
	fork := func(d *metapb.RangeDescriptor) string {
		c := &kvpb.ChangeShard{AcceptLoss: new(true), Fork: true}
		return outcomeInShard(t, d, &kvpb.Command{Body: &kvpb.Command_ChangeShard{ChangeShard: c}}, nil)
	}
	for name, c := range map[string]struct{ got, want string }{
		"shrink":                         {move(led, 2, desc.Out), "2@n2(out)"},
		"admit":                          {move(led, 3, desc.InSync), "3@n3(in-sync)"},
		"admit at an old generation":     {move(newer, 3, desc.InSync), "generation"},
		"admit without joining":          {move(led, 4, desc.InSync), "must be joining"},
		"a witness joins":                {move(led, 5, desc.Joining), "cannot be in an in-sync set"},
		"the leader leaves":              {move(led, 1, desc.Out), "the leader must be in sync"},
		"shrink below min_copies":        {move(needsAll, 2, desc.Out), "min_copies=3"},
		"shrink in a later term":         {move(leaderless, 2, desc.Out), "is not open"},
		"open":                           {open(leaderless, 2, 1), "1@n1(out) 2@n2(in-sync) 3@n3(joining)"},
		"open at an old generation":      {open(newer, 2), "generation"},
		"open below min_copies":          {open(needsAll, 2, 1), "min_copies=3"},
		"a joining copy opens":           {open(leaderless, 3), "not in sync"},
		"a stale copy opens":             {open(leaderless, 4), "not in sync"},
		"a stale copy opens after loss":  {open(lossy, 4), "1@n1(out) 2@n2(out) 3@n3(out) 4@n4(in-sync)"},
		"a witness opens after loss":     {open(lossy, 5), "not a voter with data"},
		"a witness becomes a copy":       {change(led, desc.MakeCopy, 5), "5@n5(out)"},
		"remove a voter in a later term": {change(leaderless, desc.RemoveVoter, 2), "has no leader"},
		"remove the leader":              {change(led, desc.RemoveVoter, 1), "cannot remove itself"},
		"promote a learner in sync":      {promote(desc.Promote, 4), "4@n4(in-sync)"},
		"promote a joining learner":      {promote(desc.Promote, 5), "has no leader"},
		"promote by a swap":              {promote(swap, 4), "has no leader"},
		"remove as a promotion":          {promote(desc.RemoveVoter, 2), "has no leader"},
		"promote as a plain change":      {change(moving, desc.Promote, 4), "has no leader"},
		"fork":                           {fork(leaderless), "next 1000006 "},
		"fork again":                     {fork(forked), "next 1000006 "},
		"fork under a leader":            {fork(led), "next 6 "},
		"remove a voter after a fork":    {change(forked, desc.RemoveVoter, 2), "has no leader"},
	} {
		if !strings.Contains(c.got, c.want) {
			t.Errorf("%s: got %q, want %q", name, c.got, c.want)
		}
	}
}

// outcomeInShard applies the first command of a term, and returns its refusal or else the new descriptor.
func outcomeInShard(t *testing.T, d *metapb.RangeDescriptor, cmd *kvpb.Command, cc *raftpb.ConfChangeV2) string {
	r := bootstrap(t, engine.NewMem(), 1, d)
	must(t, r.apply(t, false, rawEntry(apply.InitialIndex+1, raftpb.EntryNormal, nil),
		entry(t, apply.InitialIndex+2, raftgroup.ProposalID{Node: 1, Seq: 1}, cmd, cc)))
	if err := r.out.Outcomes[0].Err; err != nil {
		return err.Error()
	}
	return desc.Format(r.machine.Descriptor())
}
