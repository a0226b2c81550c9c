package shards

import (
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

// Obstacles
//
// An obstacle is a reason why a copy could not take over as the leader. Only the copy's own storage knows it
// (shard.Unfit). The copy's node tells the nodes of all other replicas, so that any leader knows the obstacle
// before it plans a hand-over. Healthy copies cause no messages.

// obstacle is an obstacle that another copy has reported, with the time at which the report expires.
type obstacle struct {
	reason string
	until  time.Time
}

// obstacles is what a copy knows about the obstacles of its shard.
type obstacles struct {
	copy     *copyState
	reporter *obstacleReporter

	ofPeers map[base.ReplicaID]obstacle // why other copies could not take over; guarded by copy.mu
}

// collect implements Shards.Obstacles. It also forgets the reports that have expired.
func (ob *obstacles) collect(d *metapb.RangeDescriptor) map[base.ReplicaID]string {
	c := ob.copy
	own := desc.ReplicaOn(d, c.host.node)
	if own == nil {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(ob.ofPeers, func(_ base.ReplicaID, o obstacle) bool { return time.Now().After(o.until) })
	if len(ob.ofPeers) == 0 && obstacleOf(c.status.Conditions) == "" && !hasBans(d) {
		return nil
	}
	f := c.driver.facts(d, base.ReplicaID(own.ReplicaId), role{leads: true})
	for _, r := range d.Replicas { // a copy that is not connected to this leader would not follow the next one
		connected := func(x shard.Follower) bool { return x.Replica == r.ReplicaId }
		if r != own && !slices.ContainsFunc(c.status.Followers, connected) {
			f.Down = append(f.Down, base.ReplicaID(r.ReplicaId))
		}
	}
	reasons := map[base.ReplicaID]string{f.Replica: obstacleOf(c.status.Conditions)}
	for id, o := range ob.ofPeers {
		reasons[id] = o.reason
	}
	return leadership.Obstacles(f, reasons)
}

// isReported reports whether an obstacle of another copy is on record. copy.mu is held.
func (ob *obstacles) isReported(id base.ReplicaID) bool { return ob.ofPeers[id].reason != "" }

// onReport records the obstacle of another copy, or its end if reason is empty.
func (ob *obstacles) onReport(id base.ReplicaID, reason string) {
	c := ob.copy
	c.mu.Lock()
	changed := ob.ofPeers[id].reason != reason && c.role.leads
	if reason == "" {
		delete(ob.ofPeers, id)
	} else {
		ob.record(id, reason, obstacleTTL)
	}
	c.mu.Unlock()
	if changed {
		c.host.observer.OnShardChanged(c.id)
	}
}

// onRefusal treats the refusal of another copy to take over as an obstacle, until that copy has had time to report one.
// copy.mu is held.
func (ob *obstacles) onRefusal(id base.ReplicaID, reason string) {
	if time.Now().After(ob.ofPeers[id].until) {
		ob.record(id, reason, obstacleInterval)
	}
}

// record remembers an obstacle for a time. copy.mu is held.
func (ob *obstacles) record(id base.ReplicaID, reason string, ttl time.Duration) {
	if ob.ofPeers == nil {
		ob.ofPeers = map[base.ReplicaID]obstacle{}
	}
	ob.ofPeers[id] = obstacle{reason, time.Now().Add(ttl)}
}

// knownRefusal returns the obstacle that another copy of a dataless shard has reported. That copy would refuse Fence.
// So while a service fails on all nodes, its shards wait without sending a message each.
func (ob *obstacles) knownRefusal(d *metapb.RangeDescriptor, r *metapb.Replica) error {
	ob.copy.mu.Lock()
	defer ob.copy.mu.Unlock()
	o := ob.ofPeers[base.ReplicaID(r.ReplicaId)]
	if desc.ModeOf(d) == desc.ModeDataless && time.Now().Before(o.until) {
		return errors.New(o.reason)
	}
	return nil
}

// onOwnChanged is called when the obstacle of a local copy has changed.
func (ob *obstacles) onOwnChanged() {
	c := ob.copy
	ob.reporter.enqueue(c)
	c.host.observer.OnShardChanged(c.id)
}
