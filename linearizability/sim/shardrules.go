package sim

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/leadership"
)

// The guarantees of docs/explanation/life-of-a-shard.md.
const (
	ruleOneLeader = "G1: one copy of a shard serves"
	ruleNoLoss    = "G2: a shard's leader has all acknowledged writes"
	ruleFence     = "G3: a copy refuses lower epochs"
	ruleQuorum    = "G4: each quorum of a shard has all acknowledged writes"
	ruleDeletion  = "G5: only removed copies are deleted"
)

// shardInfo checks the guarantees of one shard.
type shardInfo struct {
	w        *world
	id       base.RangeID
	number   uint32
	elected  uint64   // highest term with a leader, which is also its epoch
	acked    shardLog // longest log that a response to a client rests on
	written  map[leadership.Position]bool
	accepted map[*node]uint64 // highest epoch, since the node's disk was last lost
}

func (w *world) addShard(workload string) {
	s := &shardInfo{
		w:        w,
		id:       firstShardRange + base.RangeID(len(w.shards)),
		number:   uint32(len(w.shards)),
		written:  map[leadership.Position]bool{},
		accepted: map[*node]uint64{},
	}
	r := w.addRange(s.id, base.KeyspaceID(s.id).AsManaged(), workload)
	r.shard, r.initial.Shard = s, &metapb.ShardSettings{Group: shardGroup}
	w.shards = append(w.shards, s)
}

func (s *shardInfo) descriptor() *metapb.RangeDescriptor { return s.w.rules.tiling.committed[s.id] }

func (l shardLog) hasPrefix(o shardLog) bool { return len(l) >= len(o) && slices.Equal(l[:len(o)], o) }

// entitled returns the epoch at which the copy of a node may serve now, or 0. The right of a dead agent counts, because
// its database may live.
func (s *shardInfo) entitled(n *node) uint64 {
	if s.w.plan.Agents {
		if epoch := n.rights[1+s.number].Load(); n.rights.Holds(s.number, epoch, uint64(n.clock.read(s.w.now))) {
			return epoch
		}
	} else if p := n.process; p != nil && !p.crashed {
		if l, ok := p.store.Lease(s.id); ok && l.Term() == p.shards[s.number].serving.Term {
			return p.shards[s.number].serving.Epoch
		}
	}
	return 0
}

func (s *shardInfo) onElected(term uint64) {
	s.elected = max(s.elected, term)
	for _, n := range s.w.nodes {
		s.checkEntitled(n)
	}
}

// checkEntitled checks that a right ends before the next election, not only before the next leader serves.
func (s *shardInfo) checkEntitled(n *node) {
	if epoch := s.entitled(n); epoch != 0 && epoch < s.elected {
		s.w.violate(ruleOneLeader, "%s: %s may serve at epoch %d after the election of term %d",
			s.id, n.id, epoch, s.elected)
	}
}

func (s *shardInfo) checkServing(c *shardCopy) {
	if last := s.descriptor().ShardLeader; c.epoch < s.elected || c.epoch == last.GetEpoch() && last.Closed {
		s.w.violate(ruleOneLeader, "%s: %s serves at epoch %d, which has ended", s.id, c.db.n.id, c.epoch)
	}
	if !c.log.hasPrefix(s.acked) {
		s.w.violate(ruleNoLoss, "%s: %s serves at epoch %d without the writes up to %v",
			s.id, c.db.n.id, c.epoch, s.acked.position())
	}
}

func (s *shardInfo) onAcknowledged(log shardLog) {
	switch {
	case s.acked.hasPrefix(log):
	case log.hasPrefix(s.acked):
		s.acked = log
		s.checkQuorums()
	default:
		s.w.violate(ruleNoLoss, "%s: clients have seen diverging logs, up to %v and %v",
			s.id, s.acked.position(), log.position())
	}
}

func (s *shardInfo) onAccepted(c *shardCopy, epoch uint64) {
	s.accepted[c.db.n] = max(s.accepted[c.db.n], epoch)
}

// checkHeld checks that an answer to Fence does not outrank a write which the copy lacks.
func (s *shardInfo) checkHeld(c *shardCopy, h leadership.Held) {
	if h.Whole && h.Position.Compare(s.acked.position()) >= 0 && !c.log.hasPrefix(s.acked) {
		s.w.violate(ruleNoLoss, "%s: %s reports %v, but lacks the writes up to %v",
			s.id, c.db.n.id, h.Position, s.acked.position())
	}
}

// checkAppend checks a new record of a leader.
func (s *shardInfo) checkAppend(c *shardCopy) {
	at := c.log.position()
	if s.written[at] {
		s.w.violate(ruleNoLoss, "%s: %s writes a second record at %v", s.id, c.db.n.id, at)
	}
	s.written[at] = true
	s.checkStored(c, at.Epoch)
}

// checkStored checks a copy that has started, or stored data from the leader of an epoch.
func (s *shardInfo) checkStored(c *shardCopy, epoch uint64) {
	if accepted := s.accepted[c.db.n]; min(epoch, c.epoch) < accepted {
		s.w.violate(ruleFence, "%s: %s has accepted epoch %d, but does not refuse epoch %d",
			s.id, c.db.n.id, accepted, min(epoch, c.epoch))
	}
	s.checkQuorums()
}

// checkQuorums checks that the voters which would deny an acknowledged write cannot choose a leader.
func (s *shardInfo) checkQuorums() {
	var balance [2]int // per half: voters that deny it, minus the others
	for _, r := range s.descriptor().Replicas {
		n, weight := s.w.node(base.NodeID(r.NodeId)), 1
		d := &n.disks[s.number]
		lost := !d.exists && n.claims[s.number].had == base.ReplicaID(r.ReplicaId)
		if lost || d.partial && (d.source == nil || d.source.Compare(s.acked.position()) >= 0) ||
			d.log[:d.synced].hasPrefix(s.acked) {
			weight = -1
		}
		inNew, inOld := desc.Votes(r.Role)
		for half, votes := range []bool{inNew, inOld} {
			if votes {
				balance[half] += weight
			}
		}
	}
	if balance[0] > 0 && balance[1] > 0 {
		s.w.violate(ruleQuorum, "a quorum of %s lacks the writes up to %v",
			desc.Format(s.descriptor()), s.acked.position())
	}
}

func (s *shardInfo) checkDropped(c *shardCopy, replica base.ReplicaID) {
	s.w.count("shard copies deleted")
	delete(s.accepted, c.db.n)
	if desc.Replica(s.descriptor(), replica) != nil {
		s.w.violate(ruleDeletion, "%s deletes the copy of replica %d of %s",
			c.db.n.id, replica, desc.Format(s.descriptor()))
	}
}

// whyNotConverged returns "" if the copy of the range's leader serves, all members have the same data, and no other
// node has any.
func (s *shardInfo) whyNotConverged(leader *node) string {
	if leader.db == nil || !leader.db.copies[s.number].serves() {
		return "the shard has no leader: " + desc.Format(s.descriptor())
	}
	for _, n := range s.w.nodes {
		var want shardLog
		if desc.ReplicaOn(s.descriptor(), n.id) != nil {
			want = leader.disks[s.number].log
		}
		if got := n.disks[s.number].log; !slices.Equal(got, want) {
			return fmt.Sprintf("the copy of %s is at %v, want %v", n.id, got.position(), want.position())
		}
	}
	return ""
}

// setLogPositions is world.setLogPositions for a shard.
func (s *shardInfo) setLogPositions() {
	for i, r := range s.acked {
		if r.op != nil {
			r.op.Position = int64(i + 1)
		}
	}
}
