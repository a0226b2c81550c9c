package sim

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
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
	world       *world
	id          base.RangeID
	number      uint32
	electedTerm uint64   // highest term that had a leader; terms equal epochs here
	acked       shardLog // longest log whose writes were acknowledged or visible to clients
	written     map[leadership.Position]bool
	accepted    map[*node]uint64 // highest epoch that each node has accepted since it last lost its disk
	damaged     []uint64         // ids of the replicas whose copies a fault has ever damaged
}

func (w *world) addShard(workload string) {
	s := &shardInfo{
		world:    w,
		id:       firstShardRange + base.RangeID(len(w.shards)),
		number:   uint32(len(w.shards)),
		written:  map[leadership.Position]bool{},
		accepted: map[*node]uint64{},
	}
	r := w.addRange(s.id, base.KeyspaceID(s.id).AsManaged(), workload)
	r.shard, r.initial.Shard = s, &metapb.ShardSettings{Group: shardGroup}
	w.shards = append(w.shards, s)
}

func (s *shardInfo) descriptor() *metapb.RangeDescriptor { return s.world.rules.tiling.committed[s.id] }

func (l shardLog) hasPrefix(o shardLog) bool { return len(l) >= len(o) && slices.Equal(l[:len(o)], o) }

// servingEpoch returns the epoch at which the copy on a node may serve now, or 0. A right to serve counts even if the
// agent has died, because a real database may outlive its agent.
func (s *shardInfo) servingEpoch(n *node) uint64 {
	if s.world.plan.Agents {
		if epoch := n.rights[1+s.number].Load(); n.rights.Holds(s.number, epoch, uint64(n.clock.read(s.world.now))) {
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
	s.electedTerm = max(s.electedTerm, term)
	for _, n := range s.world.nodes {
		s.checkRightEnded(n)
	}
}

// checkRightEnded checks that a node's right to serve has ended by the time that a later leader is elected. This is
// stricter than requiring it to end before that leader serves.
func (s *shardInfo) checkRightEnded(n *node) {
	if epoch := s.servingEpoch(n); epoch != 0 && epoch < s.electedTerm {
		s.world.violate(ruleOneLeader, "%s: %s may serve at epoch %d after the election of term %d",
			s.id, n.id, epoch, s.electedTerm)
	}
}

func (s *shardInfo) checkServing(c *shardCopy) {
	if last := s.descriptor().ShardLeader; c.epoch < s.electedTerm || c.epoch == last.GetEpoch() && last.Closed {
		s.world.violate(ruleOneLeader, "%s: %s serves at epoch %d, which has ended", s.id, c.database.node.id, c.epoch)
	}
	if !c.log.hasPrefix(s.acked) {
		s.world.violate(ruleNoLoss, "%s: %s serves at epoch %d without the writes up to %v",
			s.id, c.database.node.id, c.epoch, s.acked.position())
	}
}

func (s *shardInfo) onAcknowledged(log shardLog) {
	switch {
	case s.acked.hasPrefix(log):
	case log.hasPrefix(s.acked):
		s.acked = log
		s.checkQuorums()
	default:
		s.world.violate(ruleNoLoss, "%s: clients have seen diverging logs, up to %v and %v",
			s.id, s.acked.position(), log.position())
	}
}

func (s *shardInfo) onAccepted(c *shardCopy, epoch uint64) {
	s.accepted[c.database.node] = max(s.accepted[c.database.node], epoch)
}

// checkHeld checks a copy's answer to Fence. A copy that reports a position at or after the last acknowledged write
// must have every acknowledged write.
func (s *shardInfo) checkHeld(c *shardCopy, h leadership.Held) {
	if h.Whole && h.Position.Compare(s.acked.position()) >= 0 && !c.log.hasPrefix(s.acked) {
		s.world.violate(ruleNoLoss, "%s: %s reports %v, but lacks the writes up to %v",
			s.id, c.database.node.id, h.Position, s.acked.position())
	}
}

// checkAppend checks a new record of a leader.
func (s *shardInfo) checkAppend(c *shardCopy) {
	at := c.log.position()
	if s.written[at] {
		s.world.violate(ruleNoLoss, "%s: %s writes a second record at %v", s.id, c.database.node.id, at)
	}
	s.written[at] = true
	s.checkStored(c, at.Epoch)
}

// checkStored checks that a copy has neither forgotten nor ignored the highest epoch that it accepted. It is called
// when the copy starts, and when it has stored data from the leader of the given epoch.
func (s *shardInfo) checkStored(c *shardCopy, epoch uint64) {
	if accepted := s.accepted[c.database.node]; min(epoch, c.epoch) < accepted {
		s.world.violate(ruleFence, "%s: %s has accepted epoch %d, but does not refuse epoch %d",
			s.id, c.database.node.id, accepted, min(epoch, c.epoch))
	}
	s.checkQuorums()
}

// checkQuorums checks that no quorum consists of voters that lack an acknowledged write, since that quorum could choose
// a leader without the write. A voter is harmless if it would report its copy as lost, or as a partial copy of a log
// that has the write.
func (s *shardInfo) checkQuorums() {
	// For the new and the old configuration, balance is the number of voters that lack a write, minus the others.
	var balance [2]int
	for _, r := range s.descriptor().Replicas {
		n, weight := s.world.node(base.NodeID(r.NodeId)), 1
		d := &n.disks[s.number]
		lost := !d.exists && n.claims[s.number].lastAcked == base.ReplicaID(r.ReplicaId)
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
		s.world.violate(ruleQuorum, "a quorum of %s lacks the writes up to %v",
			desc.Format(s.descriptor()), s.acked.position())
	}
}

func (s *shardInfo) checkDropped(c *shardCopy, replica base.ReplicaID) {
	s.world.count("shard copies deleted")
	delete(s.accepted, c.database.node)
	if desc.Replica(s.descriptor(), replica) != nil {
		s.world.violate(ruleDeletion, "%s deletes the copy of replica %d of %s",
			c.database.node.id, replica, desc.Format(s.descriptor()))
	}
}

// whyNotConverged returns "" if the copy of the range's leader serves, all members have the same data, and no other
// node has any.
func (s *shardInfo) whyNotConverged(leader *node) string {
	if leader.database == nil || !leader.database.copies[s.number].serves() {
		return "the shard has no leader: " + desc.Format(s.descriptor())
	}
	for _, n := range s.world.nodes {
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

// setLogPositions records the log position of each acknowledged write, which speeds up the checkers.
func (s *shardInfo) setLogPositions() {
	for i, r := range s.acked {
		if r.op != nil {
			r.op.Position = int64(i + 1)
		}
	}
}
