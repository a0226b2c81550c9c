package recovery

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/reshard"
)

// Rediscovery
//
// After the loss of all stores, a snapshot is outdated in everything that changes without an operator: which shards
// exist, where their copies are, and their epochs. So the plan takes all that from the storages, and uses the snapshot
// only to notice what is missing.
//
// The plan chooses no leader, because a storage may not know its position until it is fenced. It makes each whole copy
// a voter, and the first election waits for all of them (desc.IsRediscovering). The shard counts as recovered. So its
// epochs exceed all former ones, and a storage sets aside whatever the new leader lacks, even if it returns much later.

const (
	// unseenRecoveries and one more for each recoveryInterval are the recoveries that a shard may have had since the
	// snapshot. That matters if no copy reports its accepted epoch, as in a group without data. The number also grows
	// from one restore of a snapshot to the next. It is small, so that epochs stay exact as JSON numbers.
	unseenRecoveries = 10
	recoveryInterval = 6 * time.Hour
	// unseenShards is the number of IDs that a partitioned group skips. Machines that are absent may have such shards.
	unseenShards = 2000
)

// Remember returns what a snapshot stores about a shard group. shards are the group's entries in the index, and members
// are the nodes of the cluster.
func Remember(
	rec *metapb.KeyspaceRecord, shards []*metapb.RangeDescriptor, members []*metapb.NodeRecord, unixMicros int64,
) *metapb.Rediscovery {
	r := &metapb.Rediscovery{UnixMicros: unixMicros}
	for _, n := range members {
		if agent := agentOf(n, rec.Name); agent != nil {
			r.Machines = append(r.Machines, &metapb.FormerMachine{Name: n.Name, Endpoint: agent.Endpoint})
		}
	}
	for _, d := range shards {
		s := &metapb.RestoredShard{
			Id:       desc.ShardNumber(d),
			Sticky:   d.Sticky,
			Recovery: d.Recovery,
			History:  d.ShardLeader.GetHistory(),
			Upstream: d.Shard.GetUpstream(),
		}
		if desc.Partitioned(d) {
			s.Start, s.End = d.Start, d.End
		}
		r.Shards = append(r.Shards, s)
	}
	slices.SortStableFunc(r.Shards, func(a, b *metapb.RestoredShard) int { return bytes.Compare(a.Start, b.Start) })
	return r
}

func agentOf(n *metapb.NodeRecord, group string) *metapb.StorageAgent {
	for _, a := range n.Agents {
		if a.Group == group {
			return a
		}
	}
	return nil
}

// RediscoveryFacts is what Rediscover knows about a restored group.
type RediscoveryFacts struct {
	Group   *metapb.KeyspaceRecord  // in the state RESTORED
	Policy  *metapb.PlacementPolicy // of the group, with its defaults
	Request *clusterpb.RediscoverRequest

	Hosts      []*metapb.NodeRecord   // the members that have a storage for the group
	Failures   map[uint64]string      // why some hosts have not listed their copies
	Copies     []*clusterpb.FoundCopy // of the other hosts
	LastShard  uint32                 // the highest ID that the group's counter has allocated
	UnixMicros int64
}

// Rediscover plans the shards of a restored group. A shard without nodes has no copy to start from, and the caller
// chooses its nodes. lastShard is the new value of the group's counter. The plan must not be carried out if it has
// obstacles.
func Rediscover(f *RediscoveryFacts) (plan *clusterpb.RediscoverResponse, lastShard uint32) {
	r := &rediscovery{RediscoveryFacts: f, plan: &clusterpb.RediscoverResponse{}, lastShard: f.LastShard}
	r.mode = desc.GroupMode(f.Group.ShardGroup)
	if r.mode != desc.ModeDataless {
		r.checkMachines()
	}
	if desc.PartitionedGroup(f.Group.ShardGroup) {
		r.findPartitions()
	} else {
		r.findModuloShards()
	}
	recovery := r.nextRecovery()
	var doubtful []*clusterpb.FoundShard
	var replaced []*clusterpb.FoundCopy // chooseVoters must not take these for the ancestors of another shard
	for _, s := range r.plan.Shards {
		replaced = append(replaced, chooseLineage(s)...)
		r.chooseVoters(s)
		if !followsUpstream(s) {
			s.Shard.Upstream, s.Shard.Recovery = "", recovery
			s.Doubt = r.doubtAbout(s)
		} else if r.absent > 0 || len(wholeCopies(s.Copies)) == 0 {
			s.Doubt = "it would follow " + s.Shard.Upstream + " again, although it may have been promoted since"
		}
		if s.Doubt != "" {
			doubtful = append(doubtful, s)
		}
	}
	r.plan.Outdated = append(r.plan.Outdated, replaced...)
	if len(doubtful) > 0 && !f.Request.AcceptLoss {
		r.refuse("%d of %d shards may lack acknowledged writes (%s/%d: %s): add the machines with the other copies, "+
			"or continue without those writes with --accept-data-loss",
			len(doubtful), len(r.plan.Shards), f.Group.Name, doubtful[0].Shard.Id, doubtful[0].Doubt)
	}
	return r.plan, r.lastShard
}

// rediscovery is the state of Rediscover.
type rediscovery struct {
	*RediscoveryFacts
	mode      desc.Mode
	plan      *clusterpb.RediscoverResponse
	lastShard uint32
	absent    int // machines that may have copies, and have not listed them
}

func (r *rediscovery) refuse(format string, args ...any) {
	r.plan.Obstacles = append(r.plan.Obstacles, fmt.Sprintf(format, args...))
}

// checkMachines requires an answer from each machine that may have a copy, unless the operator has given it up.
func (r *rediscovery) checkMachines() {
	known := map[string]bool{}
	r.absent = len(r.Failures)
	for _, n := range r.Hosts {
		known[n.Name] = true
		if reason, failed := r.Failures[n.NodeId]; failed && !slices.Contains(r.Request.Without, n.Name) {
			r.refuse("%s has not listed its copies (%s): start its node and its database, or add --without %[1]s",
				n.Name, reason)
		}
	}
	for _, m := range r.Group.Rediscovery.GetMachines() {
		known[m.Name] = true
		hasJoined := slices.ContainsFunc(r.Hosts, func(n *metapb.NodeRecord) bool {
			return n.Name == m.Name || agentOf(n, r.Group.Name).GetEndpoint() == m.Endpoint
		})
		if hasJoined {
			continue
		}
		r.absent++
		if !slices.Contains(r.Request.Without, m.Name) {
			r.refuse("%s may have copies, but has not joined: join it with an empty store, or add --without %[1]s",
				m.Name)
		}
	}
	for _, name := range r.Request.Without {
		if !known[name] {
			r.refuse("--without %s: no such machine has run %s", name, r.Group.Name)
		}
	}
}

func (r *rediscovery) findModuloShards() {
	g := r.Group.ShardGroup
	for id := range g.Shards {
		s := &metapb.RestoredShard{Id: id, Upstream: g.Upstream}
		r.plan.Shards = append(r.plan.Shards, &clusterpb.FoundShard{Shard: s})
	}
	for _, s := range r.Group.Rediscovery.GetShards() {
		if s.Id < g.Shards {
			r.plan.Shards[s.Id].Shard = proto.CloneOf(s)
		}
	}
	for _, c := range r.Copies {
		if c.Shard >= g.Shards || len(c.Start)+len(c.End) > 0 {
			r.refuse("%s has a copy of shard %d, which does not fit a group with %d fixed shards: drop the group, "+
				"which keeps that data, and create it with --rediscover and the settings that it last had",
				base.NodeID(c.NodeId), c.Shard, g.Shards)
			return
		}
		s := r.plan.Shards[c.Shard]
		s.Copies = append(s.Copies, c)
	}
}

// findPartitions covers all keys with the newest shards that a storage or the snapshot knows. A shard that only the
// snapshot knows has no copy, but shows that the copies of its ancestors are outdated.
func (r *rediscovery) findPartitions() {
	var taken []*clusterpb.FoundShard // in key order
	for _, s := range r.candidates() {
		if s.Shard.Id < desc.FirstInventedShard {
			r.lastShard = max(r.lastShard, s.Shard.Id)
		}
		at, _ := slices.BinarySearchFunc(taken, s, func(a, b *clusterpb.FoundShard) int {
			return bytes.Compare(a.Shard.Start, b.Shard.Start)
		})
		if at > 0 && desc.EndAfter(taken[at-1].Shard.End, s.Shard.Start) ||
			at < len(taken) && desc.EndAfter(s.Shard.End, taken[at].Shard.Start) {
			r.plan.Outdated = append(r.plan.Outdated, s.Copies...)
		} else {
			taken = slices.Insert(taken, at, s)
		}
	}
	r.lastShard += unseenShards
	var next []byte // the first key that no shard covers yet
	for _, s := range taken {
		if !bytes.Equal(next, s.Shard.Start) {
			r.fillGap(next, s.Shard.Start)
		}
		r.plan.Shards = append(r.plan.Shards, s)
		next = s.Shard.End
	}
	if len(taken) == 0 || len(next) > 0 {
		r.fillGap(next, nil /* end */)
	}
}

// candidates returns the shards of a partitioned group. Each comes before those that it has replaced.
func (r *rediscovery) candidates() []*clusterpb.FoundShard {
	type identity struct {
		id         uint32
		start, end string
	}
	all := map[identity]*clusterpb.FoundShard{}
	for _, s := range r.Group.Rediscovery.GetShards() {
		all[identity{s.Id, string(s.Start), string(s.End)}] = &clusterpb.FoundShard{Shard: proto.CloneOf(s)}
	}
	for _, c := range r.Copies {
		id := identity{c.Shard, string(c.Start), string(c.End)}
		if all[id] == nil {
			all[id] = &clusterpb.FoundShard{Shard: &metapb.RestoredShard{Id: c.Shard, Start: c.Start, End: c.End}}
		}
		all[id].Copies = append(all[id].Copies, c)
	}
	return slices.SortedFunc(maps.Values(all), func(a, b *clusterpb.FoundShard) int {
		return cmp.Or(
			cmp.Compare(recoveriesOf(b), recoveriesOf(a)),
			cmp.Compare(seniorityOf(b.Shard.Id), seniorityOf(a.Shard.Id)),
			cmp.Compare(len(b.Copies), len(a.Copies)),
			bytes.Compare(a.Shard.Start, b.Shard.Start),
			bytes.Compare(a.Shard.End, b.Shard.End))
	})
}

// seniorityOf orders the IDs of shards that have had the same number of recoveries, from the oldest to the newest. A
// shard with an invented ID began with its recovery, so it is older than all others.
func seniorityOf(id uint32) int64 {
	if id >= desc.FirstInventedShard {
		return -int64(id)
	}
	return int64(id)
}

// fillGap adds a new shard for keys whose newest shard has no copy.
func (r *rediscovery) fillGap(start, end []byte) {
	r.lastShard++
	s := &metapb.RestoredShard{Id: r.lastShard, Start: start, End: end}
	r.plan.Shards = append(r.plan.Shards, &clusterpb.FoundShard{Shard: s})
}

// latestEpoch returns the highest epoch that some copies have accepted, or have a record of.
func latestEpoch(copies ...*clusterpb.FoundCopy) (epoch uint64) {
	for _, c := range copies {
		epoch = max(epoch, c.Accepted, c.Position.GetEpoch())
	}
	return epoch
}

func recoveriesOf(s *clusterpb.FoundShard) uint64 {
	return max(s.Shard.Recovery, leadership.Recoveries(latestEpoch(s.Copies...)))
}

// nextRecovery returns a count of recoveries that no shard of the group has reached.
func (r *rediscovery) nextRecovery() uint64 {
	var remembered uint64
	for _, s := range r.Group.Rediscovery.GetShards() {
		remembered = max(remembered, s.Recovery)
	}
	age := time.Duration(max(0, r.UnixMicros-r.Group.Rediscovery.GetUnixMicros())) * time.Microsecond
	assumed := remembered + unseenRecoveries + uint64(age/recoveryInterval)
	return max(assumed, leadership.Recoveries(latestEpoch(r.Copies...))) + 1
}

// followsUpstream reports whether a shard had a foreign primary in the snapshot, and no copy shows a promotion since.
// Such a shard keeps its epoch. A storage that has accepted a later one refuses to follow, and so loses nothing.
func followsUpstream(s *clusterpb.FoundShard) bool {
	d := &metapb.RangeDescriptor{Recovery: s.Shard.Recovery, Shard: &metapb.ShardSettings{Upstream: s.Shard.Upstream}}
	return s.Shard.Upstream != "" && !slices.ContainsFunc(s.Copies, func(c *clusterpb.FoundCopy) bool {
		return c.Accepted > leadership.CurrentEpoch(d)
	})
}

// chooseLineage gives a shard the newest lineage that has a whole copy. It removes the whole copies of other lineages,
// and returns them. Positions cannot decide that, because restored data is often behind the data that it has replaced.
// But each epoch belongs to one lineage, and a copy accepts the first epoch of a lineage when it switches.
func chooseLineage(s *clusterpb.FoundShard) (replaced []*clusterpb.FoundCopy) {
	whole := wholeCopies(s.Copies)
	if len(whole) == 0 {
		return nil
	}
	newest := slices.MaxFunc(whole, func(a, b *clusterpb.FoundCopy) int { return cmp.Compare(a.Accepted, b.Accepted) })
	s.Shard.Lineage = newest.Lineage
	replaced = slices.DeleteFunc(whole, func(c *clusterpb.FoundCopy) bool { return c.Lineage == newest.Lineage })
	s.Copies = slices.DeleteFunc(s.Copies, func(c *clusterpb.FoundCopy) bool { return slices.Contains(replaced, c) })
	return replaced
}

// chooseVoters gives a shard the nodes with its whole copies. If there are none, it takes those with outdated copies of
// its keys, which they then salvage.
func (r *rediscovery) chooseVoters(s *clusterpb.FoundShard) {
	copies := wholeCopies(s.Copies)
	if len(copies) == 0 {
		copies = slices.DeleteFunc(wholeCopies(r.plan.Outdated), func(c *clusterpb.FoundCopy) bool {
			return !desc.EndAfter(c.End, s.Shard.Start) || !desc.EndAfter(s.Shard.End, c.Start)
		})
	}
	slices.SortFunc(copies, func(a, b *clusterpb.FoundCopy) int { // the newest first
		return cmp.Or(cmp.Compare(latestEpoch(b), latestEpoch(a)),
			leadership.PositionOf(b.Position).Compare(leadership.PositionOf(a.Position)),
			cmp.Compare(a.NodeId, b.NodeId))
	})
	s.Shard.Nodes, s.Shard.Members = nil, nil
	for _, c := range copies {
		if !slices.Contains(s.Shard.Nodes, c.NodeId) && len(s.Shard.Nodes) < base.MaxReplicas {
			s.Shard.Nodes = append(s.Shard.Nodes, c.NodeId)
			r.adoptMember(s.Shard, c.Member)
		}
	}
}

// adoptMember lets the last of a shard's nodes keep its member of the database's own Raft cluster. So that cluster
// continues as it is. If two copies claim the same ID, the second one joins as a new member.
func (r *rediscovery) adoptMember(s *metapb.RestoredShard, member uint64) {
	if slices.Contains(s.Members, member) {
		member = 0
	}
	if r.mode == desc.ModeSelfElecting {
		s.Members = append(s.Members, member)
	}
}

func wholeCopies(all []*clusterpb.FoundCopy) []*clusterpb.FoundCopy {
	return slices.DeleteFunc(slices.Clone(all), func(c *clusterpb.FoundCopy) bool { return !c.Whole })
}

// doubtAbout returns why the copies of a shard may lack acknowledged writes, or "".
//
// A copy may be left over from a move, even at the latest epoch and position. So the number of copies proves nothing
// while enough machines are absent to have acknowledged a write alone. Otherwise the copies suffice if they are as many
// as the policy asks for. If a write needs a majority, a majority at the latest epoch suffices too. A storage does not
// tell an observer from a voter, so that majority must remain without the observers.
func (r *rediscovery) doubtAbout(s *clusterpb.FoundShard) string {
	whole, latest := wholeCopies(s.Copies), latestEpoch(s.Copies...)
	current := 0
	for _, c := range whole {
		if latestEpoch(c) == latest {
			current++
		}
	}
	replicas, observers := int(r.Policy.GetReplicas()), int(r.Policy.GetObservers())
	byMajority := r.mode == desc.ModeMajority && r.Policy.GetWitnesses() == 0
	switch {
	case r.mode == desc.ModeDataless:
		return ""
	case len(whole) == 0 && len(s.Shard.Nodes) > 0:
		return "only older copies of its keys were found"
	case len(whole) == 0:
		return "no copy was found, so it would start empty"
	case r.mode == desc.ModeSelfElecting: // without a majority of its members, it waits for cairn shard recover
		return ""
	case current == 0:
		return "its newest copy is incomplete"
	case r.absent > 0 && (!byMajority || r.absent > replicas/2):
		return "the absent machines may have later writes"
	case len(whole) >= replicas+observers && r.absent == 0, byMajority && current-observers > replicas/2:
		return ""
	}
	return fmt.Sprintf("only %d of %d copies were found at its latest epoch", current, replicas+observers)
}

// AwaitRediscovery makes the record of a new group that of a restored one, of which no snapshot knows anything.
func AwaitRediscovery(rec *metapb.KeyspaceRecord) {
	var shards []*metapb.RangeDescriptor
	for i := range int(rec.ShardGroup.Shards) {
		shards = append(shards, reshard.InitialShard(rec, i))
	}
	rec.Rediscovery = Remember(rec, shards, nil /* members */, rec.CreatedUnixMicros)
	rec.State = metapb.KeyspaceState_KEYSPACE_STATE_RESTORED
}
