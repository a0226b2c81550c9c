package leadership

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

func TestElectionAfterCrashes(t *testing.T) {
	intact := func(offset uint64) *Held { return &Held{Position: Position{1, offset}, Whole: true} }
	crashed := func(offset uint64) *Held { return &Held{Position: Position{1, offset}, Whole: true, Crashed: true} }
	copying := &Held{Position: Position{1, 9}}
	const early, late = absentVoterPatience - time.Second, absentVoterPatience
	for name, c := range map[string]struct {
		answers      [3]*Held // of the local replica, and the other two
		down         []base.ReplicaID
		waited       time.Duration
		want         Action
		afterCrashes bool
	}{
		"intact majority":              {answers: [3]*Held{intact(5), intact(4), nil}, want: Propose},
		"crashed copy is no majority":  {answers: [3]*Held{intact(5), crashed(0), nil}, waited: late, want: Fence},
		"all have answered":            {[3]*Held{crashed(5), crashed(4), intact(3)}, nil, 0, Propose, true},
		"another copy holds more":      {[3]*Held{crashed(3), crashed(4), intact(3)}, nil, 0, Transfer, false},
		"only the source was complete": {[3]*Held{crashed(5), copying, copying}, nil, 0, Propose, true},
		"absent voter is awaited":      {[3]*Held{crashed(5), crashed(4)}, []base.ReplicaID{3}, early, Fence, false},
		"absent voter is given up":     {[3]*Held{crashed(5), crashed(4)}, []base.ReplicaID{3}, late, Propose, true},
		"silent voter is given up":     {[3]*Held{crashed(5), crashed(4)}, nil, busyPatience, Propose, true},
		"the best copy does the wait":  {[3]*Held{crashed(3), crashed(4)}, nil, crashedTransferDelay, Transfer, false},
		"an intact copy wins a tie":    {[3]*Held{crashed(5), crashed(4), intact(5)}, nil, 0, Transfer, false},
		"a minority never leads":       {answers: [3]*Held{crashed(5)}, waited: time.Hour, want: Fence},
	} {
		d := newModel(1, nil).committed
		d.Shard = &metapb.ShardSettings{Acks: metapb.ShardAcks_SHARD_ACKS_ASYNC}
		d.ShardLeader = &metapb.ShardLeader{Epoch: 1, ReplicaId: 2, NodeId: 2}
		if c.afterCrashes { // the files may be older than the data that was taken over from a foreign primary
			d.Shard.PromotedAt = Position{1, 7}.Proto()
		}
		f := Facts{Descriptor: d, Replica: 1, Term: 2, Leads: true, Down: c.down, Now: 1}
		var core Copy
		epoch := core.Next(f).Epoch
		for i, h := range c.answers {
			if h != nil {
				core.OnHeld(epoch, base.ReplicaID(i+1), *h)
			}
		}
		core.Next(f)
		f.Now = f.Now.Add(c.waited)
		if got := core.Next(f); got.Action != c.want || got.AfterCrashes != c.afterCrashes {
			t.Errorf("%s: got %+v, want the action %d, and AfterCrashes %t", name, got, c.want, c.afterCrashes)
		}
	}
}

func TestElectionAfterCrashesWaitsWhileVoterLoads(t *testing.T) {
	d := newModel(1, nil).committed
	d.Shard = &metapb.ShardSettings{Acks: metapb.ShardAcks_SHARD_ACKS_ASYNC}
	d.ShardLeader = &metapb.ShardLeader{Epoch: 1, ReplicaId: 3, NodeId: 3}
	f := Facts{Descriptor: d, Replica: 1, Term: 2, Leads: true, Now: 1}
	var core Copy
	epoch := core.Next(f).Epoch
	core.OnHeld(epoch, 1, Held{Position: Position{1, 5}, Whole: true, Crashed: true})
	core.OnHeld(epoch, 2, Held{Position: Position{1, 4}, Whole: true, Crashed: true})
	for range 1000 {
		if got := core.Next(f); got.Action != Fence || !core.AwaitsCrashedCopies() {
			t.Fatalf("after %s: got %+v, want the election to wait", f.Now.Sub(1), got)
		}
		core.OnLoading(epoch, f.Now)
		f.Now = f.Now.Add(busyPatience - time.Second)
	}
	f.Now = f.Now.Add(time.Second)
	if got := core.Next(f); got.Action != Propose {
		t.Errorf("got %+v, want a leader once the voter has stalled", got)
	}
}

func TestLeaderRemembersLastPossibleLoss(t *testing.T) {
	at := Position{1, 5}
	held := Held{Position: at, Whole: true}
	failed := &metapb.ShardLeader{Epoch: 1, ReplicaId: 2, NodeId: 2}
	if got := asyncElection(failed, false, held, held, held); got.Leader.GetLossEpoch() != got.Epoch {
		t.Errorf("after a failover: got %+v, want the new epoch as that of the loss", got)
	}
	yielded := &metapb.ShardLeader{Epoch: 1, ReplicaId: 2, NodeId: 2, Closed: true, Position: at.Proto(), LossEpoch: 1}
	if got := asyncElection(yielded, false, held, held, held); got.Leader.GetLossEpoch() != 1 {
		t.Errorf("after a hand-over: got %+v, want the former epoch of the loss", got)
	}
}

func TestRestoreCountsAsPossibleLoss(t *testing.T) {
	d := newModel(1, nil).committed
	d.Shard = &metapb.ShardSettings{}
	d.ShardLeader = &metapb.ShardLeader{Epoch: 5, LossEpoch: 4}
	restored := desc.Switch(d, &metapb.ShardLineage{Id: 1, FirstEpoch: 7}, d.Replicas[0], 0 /* history */)
	if before, after := LossEpoch(d), LossEpoch(restored); before != 4 || after != 7 {
		t.Errorf("got %d before the restore and %d after it, want 4 and 7", before, after)
	}
}

// asyncElection returns the step of replica 1 after the given answers. Replica 4 is a learner.
func asyncElection(last *metapb.ShardLeader, acceptLoss bool, answers ...Held) Step {
	d := newModel(1, nil).committed
	learner := &metapb.Replica{ReplicaId: 4, NodeId: 4, Role: metapb.ReplicaRole_REPLICA_ROLE_LEARNER}
	d.Replicas = append(d.Replicas[:3], learner)
	d.Shard = &metapb.ShardSettings{Acks: metapb.ShardAcks_SHARD_ACKS_ASYNC, AcceptLoss: acceptLoss}
	d.ShardLeader = last
	f := Facts{Descriptor: d, Replica: 1, Term: 2, Leads: true, Now: 1}
	var core Copy
	epoch := core.Next(f).Epoch
	for i, h := range answers {
		core.OnHeld(epoch, base.ReplicaID(i+1), h)
	}
	return core.Next(f)
}

func TestCrashedVotersDoNotGiveWayToLearner(t *testing.T) {
	intact := Held{Position: Position{1, 5}, Whole: true}
	crashed := Held{Position: Position{1, 5}, Whole: true, Crashed: true}
	last := &metapb.ShardLeader{Epoch: 1, ReplicaId: 2, NodeId: 2}
	if got := asyncElection(last, true /* acceptLoss */, crashed, crashed, crashed, intact); got.Action != Propose {
		t.Errorf("got %+v, want a proposal", got)
	}
}

// The position of a crashed copy may be an estimate, so it does not prove that the copy has what was handed over.
func TestSuccessorThatHasCrashedDoesNotTakeOver(t *testing.T) {
	intact := Held{Position: Position{1, 5}, Whole: true}
	crashed := Held{Position: Position{1, 5}, Whole: true, Crashed: true}
	last := &metapb.ShardLeader{Epoch: 1, ReplicaId: 2, NodeId: 2, Closed: true, Position: intact.Position.Proto()}
	if got := asyncElection(last, false /* acceptLoss */, crashed, intact, intact); got.Action != Transfer {
		t.Errorf("got %+v, want a transfer", got)
	}
}

func TestClosestSuccessor(t *testing.T) {
	type lags = map[base.ReplicaID]Lag
	for name, c := range map[string]struct {
		lags lags
		want base.ReplicaID
	}{
		"no candidate":                 {nil, 0},
		"never the leader":             {lags{1: {CaughtUp: true}}, 0},
		"the only candidate":           {lags{3: {Stalled: true, Bytes: 9}}, 3},
		"fewer bytes":                  {lags{2: {Bytes: 9}, 3: {Bytes: 1}}, 3},
		"caught up, with more bytes":   {lags{2: {Bytes: 1}, 3: {CaughtUp: true, Bytes: 9}}, 3},
		"not stalled, with more bytes": {lags{2: {Stalled: true, Bytes: 1}, 3: {Bytes: 9}}, 3},
	} {
		d := newModel(1, nil).committed
		d.ShardLeader = &metapb.ShardLeader{Epoch: 1, ReplicaId: 1, NodeId: 1}
		if got := ClosestSuccessor(d, c.lags); got != c.want {
			t.Errorf("%s: got replica %d, want %d", name, got, c.want)
		}
	}
}
