package shards

import (
	"fmt"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/shards/reshard"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
)

// succession remembers how the former leaders of a shard have ended. That explains a new leader to the operator, and
// decides whether a node that has just started may lead at once.
type succession struct {
	copy *copyState // its mu guards the other fields

	failover    raftgroup.Failover // the failover that ended the latest epoch, if this replica took part
	silentSince time.Time          // the start of the silence that caused that failover

	// These two fields are for checkObserversReached.
	heardTerm  uint64 // the latest term from whose leader, on another node, this process has heard
	handedOver bool   // such a leader has ended its epoch in a planned hand-over

	proposed *opening // until its events are recorded; only the copy's steps use it
}

// opening is the proposal of a new epoch.
type opening struct {
	before *metapb.RangeDescriptor // it still has the previous epoch
	step   leadership.Step
}

// onReplicaChanged records what a change of the replica shows about the shard's leaders. copy.mu is held.
func (su *succession) onReplicaChanged(ch *raftgroup.StateChange) {
	d, last := ch.Descriptor, ch.Descriptor.GetShardLeader()
	if ch.Leader != 0 && ch.Leader != ch.Replica {
		su.heardTerm = ch.Term
	}
	if last.GetClosed() && last.Epoch == leadership.Epoch(d, su.heardTerm) {
		su.handedOver = true
	}
	if ch.Failover.Node != 0 {
		su.failover, su.silentSince = ch.Failover, time.Now().Add(-ch.Failover.Silence)
	} else if !su.copy.role.leads && last.GetEpoch() == leadership.Epoch(d, ch.Term) {
		su.failover = raftgroup.Failover{} // another copy has opened the next epoch
	}
}

// onProposing remembers a step that opens an epoch.
func (su *succession) onProposing(before *metapb.RangeDescriptor, step leadership.Step) {
	su.proposed = &opening{before, step}
}

// recordLeader records that a proposed epoch is open, and the writes that it may have lost. It does so only once.
func (su *succession) recordLeader(epoch uint64) {
	if su.proposed == nil || su.proposed.step.Leader.Epoch != epoch {
		return
	}
	c, before, l, afterCrashes := su.copy, su.proposed.before, su.proposed.step.Leader, su.proposed.step.AfterCrashes
	su.proposed = nil
	c.mu.Lock()
	failover, silentSince := su.failover, su.silentSince
	su.failover = raftgroup.Failover{}
	c.mu.Unlock()
	previous, cause := before.ShardLeader, ""
	detail, outage := clusterpb.Detail_DETAIL_FAILED_OVER, time.Duration(0)
	switch {
	case previous == nil:
		detail, cause = clusterpb.Detail_DETAIL_FIRST_LEADER, "first leader"
	case previous.Epoch == before.Shard.EpochFloor:
		detail = clusterpb.Detail_DETAIL_AFTER_RESHARD
		cause = "first leader, as a successor of " + reshard.Names(c.groupName, before.Shard.Origin.GetFrom())
		previous = nil // the record names the leader of another shard
	case desc.BeginsLineage(before):
		detail, cause = clusterpb.Detail_DETAIL_AFTER_REPLACE, "first leader of the restored or upgraded data"
	case previous.Closed && previous.Position == nil:
		detail, cause = clusterpb.Detail_DETAIL_AFTER_REPLACE, "a restore or an upgrade has gone back"
	case previous.Closed:
		detail, cause = clusterpb.Detail_DETAIL_HANDED_OVER, "planned hand-over"
	case failover.Node != 0:
		detail, cause = store.FailoverDetail(failover), "failover: "+store.FailoverEvidence(failover)
		if failover.Silence > 0 {
			outage = time.Since(silentSince)
		}
	default: // the former leader's storage has failed, or this node has not seen the end of the epoch
		cause = fmt.Sprintf("failover: the copy on %s has stopped leading; the events of that node have the reason",
			base.NodeID(previous.NodeId))
	}
	c.host.recordEvent(c.shardName, &clusterpb.Event{
		Kind:           clusterpb.Kind_KIND_LEADER_CHANGED,
		Epoch:          l.Epoch,
		PeerNodeId:     previous.GetNodeId(),
		Message:        cause,
		Detail:         detail,
		DurationMicros: outage.Microseconds(),
	})
	loss := leadership.PossibleLoss(before, l)
	if loss == "" && c.rolledBack.Load() && previous != nil && !previous.Closed {
		loss = "an operator accepted the loss of copies, and " + leadership.RolledBack
	}
	if loss != "" && afterCrashes {
		loss += "; too few copies had kept their memory, so even replicated writes may be missing"
	}
	if loss != "" {
		c.host.recordEvent(c.shardName, &clusterpb.Event{
			Kind:       clusterpb.Kind_KIND_POSSIBLE_LOSS,
			Epoch:      l.Epoch,
			PeerNodeId: previous.GetNodeId(),
			Message:    loss,
		})
	}
}

// checkObserversReached returns an error if the node has just started, and has not heard from the observers of a shard.
// Their site may have taken over meanwhile. In that case they refuse this node, and it exits. Without this check, a
// site that returns could elect a second leader in less time than a connection to the other site takes.
//
// A hand-over from a running leader needs no check, because that leader has passed it. So an observer that is down does
// not interrupt the shard during a rolling restart.
func (su *succession) checkObserversReached(d *metapb.RangeDescriptor) error {
	c := su.copy
	c.mu.Lock()
	defer c.mu.Unlock()
	if su.handedOver {
		return nil
	}
	justStarted := time.Since(c.host.startedAt) < observerContactWait
	for _, r := range d.Replicas {
		node := base.NodeID(r.NodeId)
		if r.Kind == desc.Observer && justStarted && !c.host.store.SupportedBy(node) {
			return fmt.Errorf("the node has just started, and has not reached the observer on %s", node)
		}
	}
	return nil
}
