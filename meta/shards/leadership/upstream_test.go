package leadership

import (
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

func followingShard() *metapb.RangeDescriptor {
	d := &metapb.RangeDescriptor{Shard: &metapb.ShardSettings{Upstream: "old:5432"}}
	for id := uint64(1); id <= 3; id++ {
		d.Replicas = append(d.Replicas, &metapb.Replica{
			ReplicaId: id,
			NodeId:    id,
			Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		})
	}
	return d
}

func TestLeaderOfRangeFollowsUpstream(t *testing.T) {
	var c Copy
	f := Facts{Descriptor: followingShard(), Replica: 1, Term: 6, Leads: true}
	step := c.Next(f)
	if step.Action != Follow || step.Epoch >= f.Term {
		t.Fatalf("got %+v, want Follow below epoch %d", step, f.Term)
	}
	c.OnFollowing(step.Epoch)
	if step := c.Next(f); step.Action != Idle {
		t.Errorf("got %+v, want no further step", step)
	}
}

func TestMajorityBelowPromotionDoesNotLead(t *testing.T) {
	promotedAt := Position{Epoch: 1, Offset: 20}
	for name, last := range map[string]*metapb.ShardLeader{
		"first election":              nil,
		"the first leader has failed": {Epoch: 6, ReplicaId: 3, History: 2},
	} {
		var c Copy
		f := Facts{Descriptor: followingShard(), Replica: 1, Term: 7, Leads: true}
		f.Descriptor.Shard, f.Descriptor.ShardLeader = &metapb.ShardSettings{PromotedAt: promotedAt.Proto()}, last
		c.Next(f)
		behind := Held{Whole: true, Position: Position{Epoch: 1, Offset: 19}}
		c.OnHeld(f.Term, 1, behind)
		c.OnHeld(f.Term, 2, behind)
		if step := c.Next(f); step.Action != Fence {
			t.Errorf("%s: got %+v, want to wait for replica 3", name, step)
		}
		c.OnHeld(f.Term, 3, Held{Whole: true, Position: promotedAt})
		if step := c.Next(f); step.Action != Transfer || step.To != 3 {
			t.Errorf("%s: got %+v, want a transfer to replica 3", name, step)
		}
	}
}

func TestCheckPromotion(t *testing.T) {
	type report struct {
		offset            uint64
		running, shutDown bool
	}
	for name, c := range map[string]struct {
		reports    []report
		acceptLoss bool
		want       uint64 // the node; 0: refused
	}{
		"shut down":                    {[]report{{offset: 5}, {offset: 9, shutDown: true}}, false, 2},
		"crashed":                      {[]report{{offset: 5}, {offset: 9}}, false, 0},
		"crashed, and loss accepted":   {[]report{{offset: 5}, {offset: 9}}, true, 2},
		"one copy reaches the primary": {[]report{{offset: 9}, {running: true}}, true, 0},
		"an earlier shutdown":          {[]report{{offset: 5, shutDown: true}, {offset: 9}}, false, 0},
		"one copy saw a restart":       {[]report{{offset: 9, shutDown: true}, {offset: 9}}, false, 0},
		"a non-voter has more":         {[]report{{offset: 5, shutDown: true}, {}, {}, {offset: 9}}, false, 0},
		"no data":                      {[]report{{}, {}}, true, 0},
	} {
		st := &clusterpb.ShardStatus{Descriptor_: followingShard()}
		for i, r := range c.reports {
			st.Copies = append(st.Copies, &clusterpb.CopyStatus{
				NodeId: uint64(i + 1), Whole: true, Position: &metapb.ShardPosition{Offset: r.offset},
				UpstreamRunning: r.running, UpstreamShutDown: r.shutDown,
			})
		}
		if got, err := CheckPromotion(st, c.acceptLoss); got.GetNodeId() != c.want || (err == nil) != (c.want != 0) {
			t.Errorf("%s: got %v, %v; want node %d", name, got, err, c.want)
		}
	}
}
