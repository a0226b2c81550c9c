package shards

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/shard"
)

// ChangeBlockers returns what holds up a change of a shard's replicas. The replicas in lagging must not vote or lead
// yet, because the leader's storage reports that their data has not caught up. If wait is not empty, it explains why no
// replica may change now.
func (s *Shards) ChangeBlockers(ctx context.Context, st *raftgroup.Status) (lagging []base.ReplicaID, wait string) {
	const notReady = "the shard's leader is not ready"
	c := s.findCopy(st.Range)
	if c == nil {
		return nil, notReady
	}
	if leadership.FollowsUpstream(st.Descriptor) {
		return nil, "copies do not move while the shard follows a foreign primary (see cairn shard promote)"
	}
	c.mu.Lock()
	f := s.facts(c, st.Descriptor, st.Replica, role{term: st.Term, leads: true})
	confirmed, waiting := c.core.Confirmed(f), c.waitReason
	if desc.HasInSyncSet(st.Descriptor) { // Lead or Confirm may be waiting for the very copy that has to be replaced
		confirmed = c.core.Opened(f)
	}
	stopping := f.StopForCut || c.action == leadership.Stop
	c.mu.Unlock()
	switch {
	case stopping:
		return nil, "the shard is being split or merged"
	case !confirmed && waiting != "":
		return nil, notReady + ": " + waiting
	case !confirmed:
		return nil, notReady
	}
	lagging, err := s.Lagging(ctx, st.Descriptor)
	switch {
	case err != nil:
		return nil, "the shard's storage does not answer: " + reasonOf(err)
	case st.Descriptor.Shard.Paused:
		return lagging, desc.ShardPaused
	}
	return lagging, ""
}

// Lagging asks the storage which followers of a shard have not caught up. This node must lead the shard.
// If the shard has an in-sync set, a copy also lags until it is in sync. A witness never lags.
func (s *Shards) Lagging(ctx context.Context, d *metapb.RangeDescriptor) (out []base.ReplicaID, err error) {
	c := s.findCopy(base.RangeID(d.RangeId))
	if c == nil || c.group == nil {
		return nil, errNoStorage
	}
	all, err := s.monitors[c.group].read(ctx, c.shard)
	if err != nil {
		return nil, err
	}
	at := slices.IndexFunc(all, func(st shard.Status) bool { return st.ID == c.shard })
	if at < 0 {
		return nil, errors.New("the storage has no copy")
	}
	for _, r := range d.Replicas {
		if base.NodeID(r.NodeId) == s.cfg.Node || r.Kind == desc.Witness {
			continue
		}
		if !follower(&all[at], r).CaughtUp || desc.HasInSyncSet(d) && r.Kind == desc.Copy && r.Sync != desc.InSync {
			out = append(out, base.ReplicaID(r.ReplicaId))
		}
	}
	return out, nil
}

// follower returns what a leader knows of another copy. A copy that the leader does not know is assumed to lack all
// data.
func follower(st *shard.Status, r *metapb.Replica) shard.Follower {
	for _, f := range st.Followers {
		if f.Replica == r.ReplicaId {
			return f
		}
	}
	return shard.Follower{BytesLeft: st.Bytes}
}

// Bytes returns the size of a local copy, as of its latest status.
func (s *Shards) Bytes(id base.RangeID) int64 { return s.latestStatus(id).Bytes }

// TransferProgress returns how many bytes of a shard's data this node has sent to the shard's learners.
func (s *Shards) TransferProgress(d *metapb.RangeDescriptor) (sent, total uint64) {
	st := s.latestStatus(base.RangeID(d.RangeId))
	for _, r := range d.Replicas {
		if r.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
			left := min(max(follower(&st, r).BytesLeft, 0), st.Bytes)
			sent, total = sent+uint64(st.Bytes-left), total+uint64(st.Bytes)
		}
	}
	return sent, total
}

func (s *Shards) latestStatus(id base.RangeID) shard.Status {
	c := s.findCopy(id)
	if c == nil {
		return shard.Status{}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.status
}

// AddLoad implements membership.Database.
func (s *Shards) AddLoad(l *metapb.NodeLoad) {
	l.Bytes += uint64(s.bytes.Load())
	for _, m := range s.monitors {
		m.mu.Lock()
		l.CopyingPaused = cmp.Or(l.CopyingPaused, m.pauseReason)
		l.HasDatabase, l.DatabaseMicros = true, max(l.DatabaseMicros, m.latency.Microseconds())
		m.mu.Unlock()
	}
}
