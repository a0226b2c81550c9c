package ranges

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/raftgroup"
)

// assign accepts a scheduler's assignment for a range that this node leads, and returns its progress. The scheduler
// repeats the call to renew the assignment, and a renewal is cheap.
func (c *Controller) assign(id base.RangeID, req *kvpb.Assignment) *kvpb.AssignResponse {
	view := c.store.View(id)
	if view == nil {
		return &kvpb.AssignResponse{Refused: "this node has no replica of the range"}
	}
	// Do not give leadership back to a node that has just lost it in a failover: the scheduler may have decided before
	// it heard of the failover. An operator's request (OpId != 0) is followed anyway.
	if to := base.NodeID(req.Leader); req.OpId == 0 && !req.Withdraw && slices.Contains(c.recentlyFailedOver(), to) {
		refused := fmt.Sprintf("%s has just lost its leaders", to)
		return &kvpb.AssignResponse{Refused: refused, Descriptor_: view.Descriptor}
	}
	c.mu.Lock()
	a := c.assignments[id]
	if a == nil {
		a = &change.Assignment{}
		c.assignments[id] = a
	}
	now := c.store.Now()
	refused := a.Assign(req, view.Descriptor, now)
	resp := a.Response(req, view.Descriptor, refused, now)
	c.mu.Unlock()
	if refused == "" && !resp.Done {
		c.enqueue(id)
	}
	resp.BytesSent, resp.BytesTotal = c.store.Sending(id)
	if view.Descriptor.Shard != nil {
		resp.BytesSent, resp.BytesTotal = c.shards.TransferProgress(view.Descriptor)
	}
	return resp
}

// recentlyFailedOver returns the nodes that have lost their leaders in a failover so recently that the schedulers may
// not know of it yet.
func (c *Controller) recentlyFailedOver() (nodes []base.NodeID) {
	recent, _ := c.store.Failovers(failoverReportTime)
	for _, f := range recent {
		nodes = append(nodes, base.NodeID(f.NodeId))
	}
	return nodes
}

// nextStep returns the next step for a range that this node leads. Moving the replicas to a neighbor's nodes for a
// merge (an alignment) takes precedence over a scheduler's assignment. Without either, the only possible step is to
// leave a joint configuration. The result done reports that no work remains, and busy is the reason why the scheduler
// should leave the range alone, or "".
func (c *Controller) nextStep(
	st *raftgroup.Status, seen change.Observed, now base.Instant,
) (step change.Step, done bool, busy string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if w, ok := c.alignments[st.Range]; ok {
		if now < w.until && w.shard == st.Descriptor.Shard.GetId() {
			step, done = change.Next(st.Descriptor, seen, w.goal)
			return step, done, "its replicas move to the nodes of its neighbor, for a merge"
		}
		delete(c.alignments, st.Range)
	}
	a := c.assignments[st.Range]
	if a == nil {
		step, done = change.LeaveJoint(st.Descriptor, seen)
		return step, done, ""
	}
	if a.Ended(st.Descriptor, now) {
		delete(c.assignments, st.Range)
	}
	step, done = a.Next(st.Descriptor, seen, now)
	return step, done, ""
}

func (c *Controller) setLagging(id base.RangeID, lagging bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if lagging {
		c.lagging[id] = struct{}{}
	} else {
		delete(c.lagging, id)
	}
}

// watchLagging polls some of the ranges with a lagging replica, because no event reports that a replica has caught up.
// It picks them at random, so it eventually polls all of them.
func (c *Controller) watchLagging() {
	for {
		select {
		case <-periodic.After(c.cfg.Node, laggingInterval):
		case <-c.ctx.Done():
			return
		}
		var ids []base.RangeID
		c.mu.Lock()
		for id := range c.lagging { // random order, so that each range gets its turn
			ids = append(ids, id)
			if len(ids) == laggingBatch {
				break
			}
		}
		c.mu.Unlock()
		for _, id := range ids {
			c.enqueue(id)
		}
	}
}
