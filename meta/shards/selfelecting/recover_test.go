package selfelecting_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/shards/selfelecting"
)

const cluster = 70

// threeVoters returns a shard whose replica 1 has led in term 5.
func threeVoters() *metapb.RangeDescriptor {
	d := desctest.InSyncShard("out out out", 5)
	d.Shard = &metapb.ShardSettings{GroupId: cluster, Election: metapb.ShardElection_SHARD_ELECTION_DATABASE}
	return d
}

func TestRecoveryIsRefusedWhileItCouldDoHarm(t *testing.T) {
	intact := func(node, leader, term uint64) *clusterpb.CopyStatus {
		raft := &clusterpb.RaftStatus{Cluster: cluster, Member: node, Leader: leader, Term: term}
		return &clusterpb.CopyStatus{NodeId: node, Whole: true, Raft: raft}
	}
	empty := func(node uint64) *clusterpb.CopyStatus {
		return &clusterpb.CopyStatus{NodeId: node, Raft: &clusterpb.RaftStatus{}}
	}
	for _, tc := range []struct {
		name   string
		copies []*clusterpb.CopyStatus
		want   string
	}{
		{"one survivor", []*clusterpb.CopyStatus{intact(1, 0, 5), empty(2), empty(3)}, "mayElect=false <nil>"},
		{"a majority", []*clusterpb.CopyStatus{intact(1, 0, 5), intact(2, 0, 5)}, "mayElect=true <nil>"},
		{"a leader without a node", []*clusterpb.CopyStatus{intact(2, 1, 5), empty(3)}, "has a leader"},
		{"a leader that is lost", []*clusterpb.CopyStatus{empty(1), intact(2, 1, 5)}, "mayElect=false <nil>"},
		{"a leader in restored data", []*clusterpb.CopyStatus{intact(1, 1, 2), empty(2)}, "mayElect=false <nil>"},
		{"a silent database", []*clusterpb.CopyStatus{intact(1, 0, 5), {NodeId: 2}}, "has not reported"},
		{"data only on a stopped node", []*clusterpb.CopyStatus{empty(1), empty(2)}, "start the nodes"},
		{"no data at all", []*clusterpb.CopyStatus{empty(1), empty(2), empty(3)}, "mayElect=false <nil>"},
	} {
		st := &clusterpb.ShardStatus{Descriptor_: threeVoters(), Copies: tc.copies}
		mayElect, err := selfelecting.CheckRecovery(st)
		if got := fmt.Sprintf("mayElect=%v %v", mayElect, err); !strings.Contains(got, tc.want) {
			t.Errorf("%s: got %q, want %q", tc.name, got, tc.want)
		}
	}
}

func TestOnlyRedundantDataIsDeletedIfTheStorageCanKeepIt(t *testing.T) {
	const deleted, aside, left = selfelecting.Delete, selfelecting.SetAside, selfelecting.Leave
	for _, tc := range []struct {
		name                  string
		d                     *metapb.RangeDescriptor
		status                selfelecting.Status
		withKeeper, otherwise selfelecting.Disposal
	}{
		{"moved", threeVoters(), selfelecting.Status{Cluster: cluster, Member: 9}, deleted, deleted},
		{"dropped", nil, selfelecting.Status{Cluster: cluster, Member: 9}, deleted, deleted},
		{"damaged", threeVoters(), selfelecting.Status{Cluster: cluster, Member: 9, Lost: true}, aside, deleted},
		{"superseded", threeVoters(), selfelecting.Status{Cluster: 1, Member: 9}, aside, deleted},
		{"of a lost store", threeVoters(), selfelecting.Status{Cluster: cluster, Member: 8}, aside, deleted},
		{"foreign", threeVoters(), selfelecting.Status{Cluster: 1, Member: 8}, aside, left},
		{"foreign and dropped", nil, selfelecting.Status{Cluster: 1, Member: 8}, aside, left},
	} {
		withKeeper, _ := selfelecting.Dispose(tc.d, &tc.status, 9 /* claimed */, true /* canKeep */)
		otherwise, _ := selfelecting.Dispose(tc.d, &tc.status, 9 /* claimed */, false /* canKeep */)
		if withKeeper != tc.withKeeper || otherwise != tc.otherwise {
			t.Errorf("%s: got the disposals %d and %d, want %d and %d",
				tc.name, withKeeper, otherwise, tc.withKeeper, tc.otherwise)
		}
	}
}

func TestRemovedLeaderStepsDownForAVoterThatHasCaughtUp(t *testing.T) {
	s := &selfelecting.Status{Cluster: cluster, Member: 9, Leader: 9, Members: []selfelecting.Progress{
		{Member: 1, Voter: true},
		{Member: 2, CaughtUp: true},
		{Member: 3, Voter: true, CaughtUp: true},
		{Member: 9, Voter: true, CaughtUp: true},
	}}
	if got := selfelecting.Heir(threeVoters(), s).GetReplicaId(); got != 3 {
		t.Errorf("got the heir %d, want 3", got)
	}
	s.Cluster++
	if got := selfelecting.Heir(threeVoters(), s); got != nil {
		t.Errorf("got the heir %v for the leader of a former cluster, want none", got)
	}
}
