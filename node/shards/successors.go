package shards

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/scheduler"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/shard"
)

// successors finds out whether the other copies of a shard could take over. An obstacle is a reason why a copy could
// not. The leader asks when it needs to know, and remembers the answers for a moment. So a shard that does not change
// its leader sends no message, whatever is wrong with its copies.
type successors struct {
	copy *copyState

	answers map[base.ReplicaID]finding // guarded by copy.mu
}

// finding is an answer of another node, with the time at which it has arrived.
type finding struct {
	obstacle string // empty if there is none
	at       time.Time
	toLead   bool // the copy's storage has run its Check
}

// peerStorages remembers which other nodes have reported an obstacle for their whole storage of one group. So when a
// database is dead, its many shards need one question, and not one each. It is safe for concurrent use.
type peerStorages struct {
	mu       sync.Mutex
	findings map[base.NodeID]finding
}

func (p *peerStorages) record(node base.NodeID, obstacle string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if obstacle == "" {
		delete(p.findings, node)
		return
	}
	if p.findings == nil {
		p.findings = map[base.NodeID]finding{}
	}
	p.findings[node] = finding{obstacle: obstacle, at: time.Now()}
}

// obstacle returns the obstacle that a node has reported since the given time, or "".
func (p *peerStorages) obstacle(node base.NodeID, since time.Time) string {
	p.mu.Lock()
	defer p.mu.Unlock()
	if f := p.findings[node]; !f.at.Before(since) {
		return f.obstacle
	}
	return ""
}

// recently returns the time of the oldest answer that still counts as current.
func recently() time.Time { return time.Now().Add(-findingTTL) }

// known returns, by replica, why the leader must not hand over to it, according to the answers since the given time. It
// sends no message.
func (su *successors) known(d *metapb.RangeDescriptor, since time.Time) map[base.ReplicaID]string {
	return su.evaluate(d, since, "" /* ifUnasked */)
}

// check returns why the leader must not hand over to a replica, or "". It asks that replica, unless it has answered
// since the given time. It asks the other copies only if the successor would need them to follow it.
func (su *successors) check(ctx context.Context, d *metapb.RangeDescriptor, to base.ReplicaID, since time.Time) string {
	su.refresh(ctx, d, since, true /* toLead */, func(r *metapb.Replica) bool { return r.ReplicaId == uint64(to) })
	if su.evaluate(d, since, "it was not asked")[to] == "" {
		return ""
	}
	if su.reported(desc.Replica(d, to), since) == "" {
		su.refresh(ctx, d, since, false /* toLead */, isCopy)
	}
	return su.known(d, since)[to]
}

// refresh asks those of the selected copies that have not answered since the given time, and waits for them.
func (su *successors) refresh(
	ctx context.Context, d *metapb.RangeDescriptor, since time.Time, toLead bool, selected func(*metapb.Replica) bool,
) {
	c := su.copy
	var calls sync.WaitGroup
	for _, r := range d.Replicas {
		node := base.NodeID(r.NodeId)
		if !selected(r) || node == c.host.node || r.Kind == desc.Witness || su.reported(r, since) != "" {
			continue
		}
		c.mu.Lock()
		latest := su.answers[base.ReplicaID(r.ReplicaId)]
		c.mu.Unlock()
		// The callers know about a node that is down, so they need not wait for it.
		if (latest.at.After(since) && (latest.toLead || !toLead)) || !c.host.store.SupportedBy(node) {
			continue
		}
		calls.Go(func() { su.ask(ctx, r, toLead) })
	}
	calls.Wait()
}

// checkFitness tells all other copies that the leader is blocked beyond its patience, lets them run their Check, and
// returns the answers. It omits the copies that do not answer.
func (su *successors) checkFitness(
	ctx context.Context, d *metapb.RangeDescriptor,
) map[base.ReplicaID]leadership.Fitness {
	c := su.copy
	var calls sync.WaitGroup
	answers := make([]*leadership.Fitness, len(d.Replicas))
	for i, r := range d.Replicas {
		node := base.NodeID(r.NodeId)
		if !isCopy(r) || node == c.host.node || !c.host.store.SupportedBy(node) {
			continue
		}
		req := &nodepb.CheckCopyRequest{ToLead: true, BlockedEpoch: d.ShardLeader.GetEpoch()}
		calls.Go(func() { answers[i] = fitnessOf(su.send(ctx, r, req)) })
	}
	calls.Wait()
	all := map[base.ReplicaID]leadership.Fitness{}
	for i, fitness := range answers {
		if fitness != nil {
			all[base.ReplicaID(d.Replicas[i].ReplicaId)] = *fitness
		}
	}
	return all
}

// fitnessOf summarizes the answer of another copy. It returns nil for nil.
func fitnessOf(resp *nodepb.CheckCopyResponse) *leadership.Fitness {
	if resp == nil {
		return nil
	}
	all := slices.Concat(resp.OfStorage, resp.OfCopy)
	worst := agentwire.DecodeConditions(all).Worst()
	return &leadership.Fitness{
		Effect:      metapb.Effect(worst.Effect),
		Reason:      cmp.Or(worst.String(), worst.Kind),
		Progressing: slices.ContainsFunc(all, (*metapb.Condition).GetProgressing),
		Position:    leadership.PositionOf(resp.Position),
	}
}

func isCopy(r *metapb.Replica) bool { return r.Kind == desc.Copy }

// ask asks another copy for its conditions, and records the answer. It returns nil if the copy does not answer, which
// counts as an obstacle.
func (su *successors) ask(ctx context.Context, r *metapb.Replica, toLead bool) *nodepb.CheckCopyResponse {
	return su.send(ctx, r, &nodepb.CheckCopyRequest{ToLead: toLead})
}

// send is ask for any request. It sets the range and the shard in req.
func (su *successors) send(
	ctx context.Context, r *metapb.Replica, req *nodepb.CheckCopyRequest,
) *nodepb.CheckCopyResponse {
	c := su.copy
	node := base.NodeID(r.NodeId)
	call, cancel := context.WithTimeout(ctx, checkTimeout+c.host.store.RoundTrip())
	defer cancel()
	req.RangeId, req.Shard = uint64(c.id), uint32(c.shard)
	resp, err := nodepb.NewShardsClient(c.host.router.Conn(node)).CheckCopy(call, req)
	if ctx.Err() != nil { // the caller has given up, which says nothing about the copy
		return nil
	}
	obstacle := "its node does not answer: " + reasonOf(err)
	if err == nil {
		ofStorage := agentwire.DecodeConditions(resp.OfStorage).Reason(shard.Degraded)
		obstacle = agentwire.DecodeConditions(resp.OfCopy).Reason(shard.Degraded)
		if c.group != nil {
			c.group.peers.record(node, ofStorage)
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	su.record(base.ReplicaID(r.ReplicaId), finding{obstacle: obstacle, at: time.Now(), toLead: req.ToLead})
	return resp
}

// onRefusal treats the refusal of another copy to take over as an obstacle. copy.mu is held.
func (su *successors) onRefusal(id base.ReplicaID, reason string) {
	su.record(id, finding{obstacle: reason, at: time.Now()})
}

// record remembers an answer. copy.mu is held.
func (su *successors) record(id base.ReplicaID, f finding) {
	if su.answers == nil {
		su.answers = map[base.ReplicaID]finding{}
	}
	su.answers[id] = f
}

// onLeadershipLost forgets the answers. copy.mu is held.
func (su *successors) onLeadershipLost() { su.answers = nil }

// reported returns the obstacle that another copy, or its storage, has reported since the given time, or "".
func (su *successors) reported(r *metapb.Replica, since time.Time) string {
	c := su.copy
	if r == nil || r.Kind == desc.Witness || c.group == nil {
		return ""
	}
	ofStorage := c.group.peers.obstacle(base.NodeID(r.NodeId), since)
	c.mu.Lock()
	defer c.mu.Unlock()
	if f := su.answers[base.ReplicaID(r.ReplicaId)]; !f.at.Before(since) {
		return cmp.Or(ofStorage, f.obstacle)
	}
	return ofStorage
}

// ownObstacle returns why the local copy could not take over, or follow another leader, or "". copy.mu is not held.
func (su *successors) ownObstacle() string {
	c := su.copy
	if c.group == nil {
		return ""
	}
	ofStorage := agentwire.DecodeConditions(c.group.vitals.decisive())
	return cmp.Or(obstacleOf(c.latestStatus().Conditions), obstacleOf(ofStorage))
}

// evaluate is like known, but gives the obstacle ifUnasked to each copy that has not answered.
func (su *successors) evaluate(d *metapb.RangeDescriptor, since time.Time, ifUnasked string) map[base.ReplicaID]string {
	c := su.copy
	own := desc.ReplicaOn(d, c.host.node)
	if own == nil {
		return nil
	}
	reasons := map[base.ReplicaID]string{}
	for _, r := range d.Replicas {
		reason := su.reported(r, since)
		if r == own {
			reason = su.ownObstacle()
		} else if r.Kind != desc.Witness && c.host.store.PeerDiskStalled(base.NodeID(r.NodeId)) {
			reason = store.StalledDiskObstacle
		}
		if reason != "" {
			reasons[base.ReplicaID(r.ReplicaId)] = reason
		}
	}
	if len(reasons) == 0 && ifUnasked == "" && !hasBans(d) {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	f := c.driver.facts(d, base.ReplicaID(own.ReplicaId), role{leads: true})
	for _, r := range d.Replicas {
		if r == own {
			continue
		}
		id := base.ReplicaID(r.ReplicaId)
		if r.Kind != desc.Witness && su.answers[id].at.Before(since) {
			reasons[id] = cmp.Or(reasons[id], ifUnasked)
		}
		// A copy that is not connected to this leader would not follow the next one.
		if !slices.ContainsFunc(c.status.Followers, func(x shard.Follower) bool { return x.Replica == r.ReplicaId }) {
			f.Down = append(f.Down, id)
		}
	}
	return leadership.Obstacles(f, reasons)
}

// fenceUnlessRefused calls fence for another copy. For a dataless shard, it skips the call if the storage of that copy
// is known to refuse it. So while a service fails on all nodes, its shards wait without sending a message each.
func (su *successors) fenceUnlessRefused(
	ctx context.Context, d *metapb.RangeDescriptor, r *metapb.Replica, fence func() error,
) error {
	c := su.copy
	if desc.ModeOf(d) != desc.ModeDataless || c.group == nil {
		return fence()
	}
	node := base.NodeID(r.NodeId)
	if obstacle := c.group.peers.obstacle(node, recently()); obstacle != "" {
		return errors.New(obstacle)
	}
	err := fence()
	if err != nil && c.host.store.SupportedBy(node) {
		su.ask(ctx, r, false /* toLead */)
	}
	return err
}

// answerCheck implements Shards.CheckCopy.
func (c *localCopy) answerCheck(ctx context.Context, toLead bool) *nodepb.CheckCopyResponse {
	resp := &nodepb.CheckCopyResponse{OfStorage: c.group.vitals.decisive()}
	if len(resp.OfStorage) > 0 && c.group.isDetached() {
		return resp
	}
	var found shard.Conditions
	_, err := c.group.monitor.read(ctx, c.shard)
	if toLead && err == nil {
		found, err = c.conditions.check(ctx)
	}
	if err != nil {
		text := "its storage has failed a check: " + reasonOf(err)
		found = shard.Conditions{{Kind: "check-failed", Text: text, Effect: shard.Unfit}}
	}
	status := c.latestStatus()
	resp.OfCopy = slices.Concat(c.conditions.latest(), decisive(found))
	resp.Position, resp.Bytes = positionOf(status.Held.Position).Proto(), status.Bytes
	resp.Needs = scheduler.NeedsToProto(scheduler.NeedsOfShard(status.Bytes, status.Usage.Needs))
	return resp
}
