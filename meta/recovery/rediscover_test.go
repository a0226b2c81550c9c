package recovery

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/reshard"
)

// restoredGroup returns the facts about a group with one shard of three copies, whose machines db1 to db3 have joined.
func restoredGroup(partition metapb.ShardPartition) *RediscoveryFacts {
	f := &RediscoveryFacts{
		Group: &metapb.KeyspaceRecord{
			Name:        "g",
			ShardGroup:  &metapb.ShardGroup{Shards: 1, Partition: partition},
			First:       &metapb.RangeDescriptor{RangeId: 100, KeyspaceId: 100},
			Rediscovery: &metapb.Rediscovery{Shards: []*metapb.RestoredShard{{}}},
		},
		Policy:  &metapb.PlacementPolicy{Replicas: 3},
		Request: &clusterpb.RediscoverRequest{},
	}
	for id := uint64(1); id <= 3; id++ {
		name := fmt.Sprint("db", id)
		agents := []*metapb.StorageAgent{{Group: "g", Endpoint: name + ":1"}}
		f.Hosts = append(f.Hosts, &metapb.NodeRecord{NodeId: id, Name: name, Agents: agents})
		r := f.Group.Rediscovery
		r.Machines = append(r.Machines, &metapb.FormerMachine{Name: name, Endpoint: name + ":1"})
	}
	return f
}

// wholeAt returns whole copies of shard 0 on n1, n2, …, which have accepted the given epochs.
func wholeAt(epochs ...uint64) (copies []*clusterpb.FoundCopy) {
	for i, epoch := range epochs {
		copies = append(copies, &clusterpb.FoundCopy{NodeId: uint64(i + 1), Whole: true, Accepted: epoch})
	}
	return copies
}

func TestRediscoveryAdoptsMembersOfTheLatestRaftCluster(t *testing.T) {
	f := restoredGroup(metapb.ShardPartition_SHARD_PARTITION_UNSPECIFIED)
	f.Group.ShardGroup.Election = metapb.ShardElection_SHARD_ELECTION_DATABASE
	f.Copies = []*clusterpb.FoundCopy{
		{NodeId: 1, Whole: true, Accepted: 90, Lineage: 70, Member: 1}, // it has missed a recovery
		{NodeId: 2, Whole: true, Accepted: 1<<40 | 5, Lineage: 71, Member: 1_000_005},
		{NodeId: 3, Whole: true, Accepted: 1<<40 | 5, Lineage: 71, Member: 1_000_006},
	}
	plan, _ := Rediscover(f)
	f.Group.State = metapb.KeyspaceState_KEYSPACE_STATE_CREATING
	f.Group.Rediscovery.Shards = []*metapb.RestoredShard{plan.Shards[0].Shard}
	d := reshard.InitialShard(f.Group, 0)
	got := fmt.Sprint(desc.RaftCluster(d), d.Shard.Raft.Adopted, len(d.Replicas),
		desc.ReplicaOfMember(d, 1_000_005).GetNodeId(), desc.ReplicaOfMember(d, 1_000_006).GetNodeId())
	if want := "71 true 2 2 3"; got != want || d.NextReplicaId <= 1_000_006 {
		t.Errorf("got the cluster, its adoption, the number of replicas and their nodes %q, want %q: %v", got, want, d)
	}
}

func TestRediscoveryNeedsProofOrConsent(t *testing.T) {
	withoutThird := func(f *RediscoveryFacts) { f.Hosts, f.Request.Without = f.Hosts[:2], []string{"db3"} }
	withoutTwoMore := func(f *RediscoveryFacts) {
		f.Request.Without = []string{"db4", "db5"}
		for _, name := range f.Request.Without {
			f.Group.Rediscovery.Machines = append(f.Group.Rediscovery.Machines, &metapb.FormerMachine{Name: name})
		}
	}
	for _, tc := range []struct {
		name   string
		copies []*clusterpb.FoundCopy
		change func(*RediscoveryFacts)
		want   string // in an obstacle; empty: there is none
	}{
		{"all copies", wholeAt(5, 7, 7), nil, ""},
		{"a current majority", wholeAt(7, 7), withoutThird, ""},
		{"a majority with a stale copy", wholeAt(5, 7), withoutThird, "only 1 of 3"},
		{"no copy", nil, nil, "would start empty"},
		{"an absent machine", wholeAt(7, 7), func(f *RediscoveryFacts) { f.Hosts = f.Hosts[:2] }, "db3 may have"},
		{"a renamed machine", wholeAt(7, 7, 7), func(f *RediscoveryFacts) { f.Hosts[2].Name = "new" }, ""},
		{"a silent storage", wholeAt(7, 7), func(f *RediscoveryFacts) {
			f.Failures = map[uint64]string{3: "detached"}
		}, "db3 has not listed"},
		{"a misspelled machine", wholeAt(7, 7, 7), func(f *RediscoveryFacts) {
			f.Request.Without = []string{"bd3"}
		}, "no such machine"},
		{"an asynchronous majority", wholeAt(7, 7), func(f *RediscoveryFacts) {
			withoutThird(f)
			f.Group.ShardGroup.Acks = metapb.ShardAcks_SHARD_ACKS_ASYNC
		}, "absent machines may have"},
		{"copies that may be left over from a move", wholeAt(7, 7, 7), withoutTwoMore, "absent machines may have"},
		{"leftovers that end at the position of a copy", wholeAt(7, 7, 7), func(f *RediscoveryFacts) {
			withoutTwoMore(f)
			for _, c := range f.Copies {
				c.Position = &metapb.ShardPosition{Epoch: 7, Offset: 90}
			}
		}, "absent machines may have"},
		{"the only copy, which may be a leftover", wholeAt(7), func(f *RediscoveryFacts) {
			withoutThird(f)
			f.Policy.Replicas, f.Copies[0].Position = 1, &metapb.ShardPosition{Epoch: 7, Offset: 90}
		}, "absent machines may have"},
		{"a foreign primary, and an absent machine", wholeAt(1, 1), func(f *RediscoveryFacts) {
			withoutThird(f)
			f.Group.Rediscovery.Shards[0].Upstream = "old:5432"
		}, "may have been promoted"},
		{"a majority that may include an observer", wholeAt(7, 7), func(f *RediscoveryFacts) {
			withoutThird(f)
			f.Policy.Observers = 1
		}, "only 2 of 4"},
		{"a newer copy that is incomplete", wholeAt(5, 5, 7), func(f *RediscoveryFacts) {
			f.Copies[2].Whole = false
		}, "newest copy is incomplete"},
		{"a copy of another kind of group", wholeAt(7, 7, 7), func(f *RediscoveryFacts) {
			f.Copies[0].Shard = 4
		}, "does not fit"},
		{"a database that elects, and so keeps its own quorum", wholeAt(7), func(f *RediscoveryFacts) {
			f.Group.ShardGroup.Election = metapb.ShardElection_SHARD_ELECTION_DATABASE
		}, ""},
	} {
		f := restoredGroup(metapb.ShardPartition_SHARD_PARTITION_UNSPECIFIED)
		f.Copies = tc.copies
		if tc.change != nil {
			tc.change(f)
		}
		plan, _ := Rediscover(f)
		got := strings.Join(plan.Obstacles, "; ")
		if (got == "") != (tc.want == "") || !strings.Contains(got, tc.want) {
			t.Errorf("%s: got the obstacles %q, want %q", tc.name, got, tc.want)
		}
	}
}

func TestShardThatWasPromotedSinceSnapshotDoesNotFollowAgain(t *testing.T) {
	for accepted, want := range map[uint64]string{1: "old:5432", 6: ""} {
		f := restoredGroup(metapb.ShardPartition_SHARD_PARTITION_UNSPECIFIED)
		f.Group.Rediscovery.Shards[0].Upstream = "old:5432"
		f.Copies = wholeAt(1, accepted, accepted)
		if plan, _ := Rediscover(f); plan.Shards[0].Shard.Upstream != want {
			t.Errorf("at epoch %d: got the upstream %q, want %q", accepted, plan.Shards[0].Shard.Upstream, want)
		}
	}
}

// drawHistory splits, merges and recovers shards at random. It returns a copy of each shard that has existed, and of
// those that still exist.
func drawHistory(t *rapid.T) (all, live []*clusterpb.FoundCopy) {
	create := func(start, end []byte, epoch uint64) *clusterpb.FoundCopy {
		c := &clusterpb.FoundCopy{Shard: uint32(len(all)), Start: start, End: end, Whole: true, Accepted: epoch + 1}
		all = append(all, c)
		return c
	}
	live = append(live, create(nil, nil, 0))
	for range rapid.IntRange(0, 12).Draw(t, "changes") {
		i, key := rapid.IntRange(0, len(live)-1).Draw(t, "shard"), []byte{rapid.Byte().Draw(t, "key")}
		switch c, change := live[i], rapid.IntRange(0, 3).Draw(t, "change"); {
		case change == 0:
			c.Accepted += leadership.Epoch(&metapb.RangeDescriptor{Recovery: 20}, 0 /* term */)
		case change == 1 && i+1 < len(live):
			live = slices.Replace(live, i, i+2, create(c.Start, live[i+1].End, latestEpoch(c, live[i+1])))
		case bytes.Compare(key, c.Start) > 0 && desc.EndAfter(c.End, key):
			live = slices.Replace(live, i, i+1, create(c.Start, key, c.Accepted), create(key, c.End, c.Accepted))
		}
	}
	return all, live
}

func TestRediscoveryCoversAllKeysWithNewestShards(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		f := restoredGroup(metapb.ShardPartition_SHARD_PARTITION_KEY)
		all, live := drawHistory(t)
		for _, c := range all {
			if rapid.Bool().Draw(t, "survives") {
				c.NodeId = rapid.Uint64Range(1, 3).Draw(t, "node")
				f.Copies = append(f.Copies, c)
			}
		}
		plan, lastShard := Rediscover(f)
		f.Group.State, f.Group.Rediscovery.Shards = metapb.KeyspaceState_KEYSPACE_STATE_CREATING, nil
		for _, s := range plan.Shards {
			f.Group.Rediscovery.Shards = append(f.Group.Rediscovery.Shards, s.Shard)
		}
		var next []byte
		listed := slices.Clone(plan.Outdated)
		for i, s := range plan.Shards {
			d := reshard.InitialShard(f.Group, i)
			if !bytes.Equal(d.Start, next) || (len(d.End) == 0) != (i == len(plan.Shards)-1) || d.Shard.Id > lastShard {
				t.Fatalf("shard %d does not continue at %q, or is above the counter %d: %v", i, next, lastShard, d)
			}
			if epoch := leadership.Epoch(d, 0 /* term */); epoch <= latestEpoch(f.Copies...) {
				t.Fatalf("got the epoch %d, want one above %d", epoch, latestEpoch(f.Copies...))
			}
			next, listed = d.End, append(listed, s.Copies...)
		}
		if len(listed) != len(f.Copies) {
			t.Fatalf("the plan lists %d of %d copies", len(listed), len(f.Copies))
		}
		for _, c := range live {
			if slices.Contains(plan.Outdated, c) {
				t.Fatalf("the newest shard %d counts as outdated", c.Shard)
			}
		}
	})
}

// n1 has missed the switch to restored data, so it has the highest position.
func TestRediscoveryIgnoresFormerLineage(t *testing.T) {
	f := restoredGroup(0)
	f.Group.ShardGroup.Shards, f.Request.AcceptLoss = 2, true
	f.Copies = wholeAt(7, 8, 8)
	f.Copies[0].Position = &metapb.ShardPosition{Epoch: 7, Offset: 900}
	for _, c := range f.Copies[1:] {
		c.Lineage, c.Position = 5, &metapb.ShardPosition{Epoch: 2, Offset: 10}
	}
	plan, _ := Rediscover(f)
	if s := plan.Shards[0]; !slices.Equal(s.Shard.Nodes, []uint64{2, 3}) || s.Shard.Lineage != 5 || s.Doubt != "" {
		t.Errorf("got %v, want n2 and n3 with lineage 5, and no doubt", s)
	}
	if len(plan.Outdated) != 1 || plan.Outdated[0].NodeId != 1 {
		t.Errorf("got the outdated copies %v, want that of n1", plan.Outdated)
	}
	if other := plan.Shards[1]; len(other.Shard.Nodes) > 0 {
		t.Errorf("got %v, want no nodes for a shard without copies", other)
	}
}
