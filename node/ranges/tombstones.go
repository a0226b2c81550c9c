package ranges

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/raftgroup"
)

// A range can survive the drop of its keyspace if a replica was down, or not in the index yet. So the keyspace gets a
// tombstone in `sys`. The leader of `sys` asks the members to purge such a keyspace, and deletes the tombstone when all
// of them have confirmed that they hold no replica. So a tombstone stays while any member is down. Removed nodes do not
// count, because they cannot return. The copy of a shard needs no tombstone: a node deletes each copy whose replica is
// gone (node/shards).

// purgeReports has, for each keyspace with a tombstone, the nodes that have reported that they hold no replica of it.
// These nodes are not asked again until all nodes have reported that, because a node must read the descriptors of all
// its replicas to answer.
type purgeReports map[base.KeyspaceID]map[base.NodeID]bool

// watchTombstones runs collectTombstones periodically while this node leads `sys`. On other nodes it purges the local
// store once after the start, without waiting for the leader's request.
func (c *Controller) watchTombstones() {
	tick := time.NewTicker(OrphanAfter)
	defer tick.Stop()
	clean, purgedSelf := purgeReports{}, false
	for {
		var err error
		if st, _ := c.store.State(base.RangeSys); st.Role == raftgroup.Leader {
			err = c.collectTombstones(clean)
		} else if !purgedSelf {
			err = c.purgeSelf(clean)
			purgedSelf = err == nil
		}
		if err != nil && c.ctx.Err() == nil {
			c.cfg.Logger.Debug("cannot purge dropped keyspaces; trying again", "error", err)
		}
		select {
		case <-c.ctx.Done():
			return
		case <-tick.C:
		}
	}
}

// purgeSelf purges the local store.
func (c *Controller) purgeSelf(clean purgeReports) error {
	ctx, cancel := context.WithTimeout(c.ctx, base.RequestTimeout)
	defer cancel()
	if err := c.readTombstones(ctx, clean); err != nil {
		return err
	}
	return c.purge(clean, []base.NodeID{c.cfg.Node})
}

// collectTombstones purges all members and the index, and deletes the tombstones that are no longer needed.
func (c *Controller) collectTombstones(clean purgeReports) error {
	members, err := c.membersToPurge(clean)
	if err != nil || len(clean) == 0 {
		return err
	}
	err = c.purge(clean, members)
	// A surviving range may have moved a replica to a node after that node's report. So all nodes must report once
	// more, at the same time.
	final := purgeReports{}
	for ks := range clean {
		indexed, indexErr := c.purgeIndex(ks)
		if err = errors.Join(err, indexErr); indexErr == nil && !indexed && clean.allClean(ks, members) {
			final[ks] = map[base.NodeID]bool{}
		}
	}
	err = errors.Join(err, c.purge(final, members))
	for ks := range final {
		clean[ks] = final[ks]
		if final.allClean(ks, members) {
			err = errors.Join(err, c.deleteTombstone(ks))
		}
	}
	return err
}

// allClean reports whether each of nodes has reported that it holds no replica of ks.
func (p purgeReports) allClean(ks base.KeyspaceID, nodes []base.NodeID) bool {
	return !slices.ContainsFunc(nodes, func(n base.NodeID) bool { return !p[ks][n] })
}

// membersToPurge calls readTombstones. If there are tombstones, it returns all nodes that have not been removed from
// the cluster.
func (c *Controller) membersToPurge(clean purgeReports) (members []base.NodeID, err error) {
	ctx, cancel := context.WithTimeout(c.ctx, base.RequestTimeout)
	defer cancel()
	if err := c.readTombstones(ctx, clean); err != nil || len(clean) == 0 {
		return nil, err
	}
	records, err := sysrecords.Nodes(ctx, c.router)
	// Always include this node: a node that founds the cluster writes its record only after it has started.
	members = []base.NodeID{c.cfg.Node}
	for _, n := range records {
		if id := base.NodeID(n.NodeId); id != c.cfg.Node && !liveness.IsFinal(n.State) {
			members = append(members, id)
		}
	}
	return members, err
}

// readTombstones updates the reports so that its keys are exactly the keyspaces with a tombstone.
func (c *Controller) readTombstones(ctx context.Context, clean purgeReports) error {
	dropped, err := sysrecords.Tombstones(ctx, c.router)
	if err != nil {
		return err
	}
	maps.DeleteFunc(clean, func(ks base.KeyspaceID, _ map[base.NodeID]bool) bool {
		return !slices.Contains(dropped, ks)
	})
	for _, ks := range dropped {
		if clean[ks] == nil {
			clean[ks] = map[base.NodeID]bool{}
		}
	}
	return nil
}

// purge asks nodes in parallel to purge the keyspaces that they may still hold, and records their reports.
func (c *Controller) purge(clean purgeReports, nodes []base.NodeID) error {
	ctx, cancel := context.WithTimeout(c.ctx, base.RequestTimeout)
	defer cancel()
	requests, errs := make([]nodepb.PurgeKeyspacesRequest, len(nodes)), make([]error, len(nodes))
	responses := make([]*nodepb.PurgeKeyspacesResponse, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes {
		req := &requests[i]
		for ks := range clean {
			if !clean[ks][n] {
				req.KeyspaceIds = append(req.KeyspaceIds, uint64(ks))
			}
		}
		switch {
		case len(req.KeyspaceIds) == 0:
		case n == c.cfg.Node:
			wg.Go(func() { responses[i], errs[i] = c.PurgeKeyspaces(ctx, req) })
		default:
			wg.Go(func() { responses[i], errs[i] = nodepb.NewRangesClient(c.router.Conn(n)).PurgeKeyspaces(ctx, req) })
		}
	}
	wg.Wait()
	for i, n := range nodes {
		if errs[i] != nil {
			errs[i] = fmt.Errorf("%s: %w", n, errs[i])
			continue
		}
		for _, ks := range requests[i].KeyspaceIds {
			clean[base.KeyspaceID(ks)][n] = !slices.Contains(responses[i].Held, ks)
		}
	}
	return errors.Join(errs...)
}

// PurgeKeyspaces implements nodepb.RangesServer. The response lists the keyspaces that still had a replica here. The
// removal of all other requested keyspaces is durable, so a crash cannot bring their replicas back.
func (c *Controller) PurgeKeyspaces(
	ctx context.Context, req *nodepb.PurgeKeyspacesRequest,
) (*nodepb.PurgeKeyspacesResponse, error) {
	for _, id := range req.KeyspaceIds {
		if ks := base.KeyspaceID(id); ks.Number() < base.FirstFreeID {
			return nil, status.Errorf(codes.FailedPrecondition, "cannot purge %s: every cluster needs it", ks)
		}
	}
	held := map[uint64]bool{}
	for id, v := range c.store.Views() {
		if ks := v.Descriptor.KeyspaceId; slices.Contains(req.KeyspaceIds, ks) {
			c.cfg.Logger.Info("removing replica", "range", id, "reason", "keyspace dropped",
				"keyspace", base.KeyspaceID(ks))
			c.router.Forget(v.Descriptor)
			c.store.RemoveReplica(id) // asynchronous, and without effect on a replica that has not started yet
			held[ks] = true
		}
	}
	return &nodepb.PurgeKeyspacesResponse{Held: slices.Sorted(maps.Keys(held))}, c.store.SyncRemovals(ctx)
}

// purgeIndex deletes the ranges of a keyspace that have published themselves again, and reports whether there were any.
func (c *Controller) purgeIndex(ks base.KeyspaceID) (found bool, err error) {
	ctx, cancel := context.WithTimeout(c.ctx, base.RequestTimeout)
	defer cancel()
	gone := map[uint64]bool{}
	err = c.keyspaces.dropIndexed(ctx, ks, gone, &slowNodes{})
	return len(gone) > 0, err
}

func (c *Controller) deleteTombstone(ks base.KeyspaceID) error {
	ctx, cancel := context.WithTimeout(c.ctx, base.RequestTimeout)
	defer cancel()
	var t sysrecords.Txn
	t.Delete(sysrecords.TombstoneKey(ks))
	t.Delete(sysrecords.ReservationKey(ks))
	if _, err := t.Commit(ctx, c.router); err != nil {
		return err
	}
	c.cfg.Logger.Info("dropped keyspace is gone from all nodes", "keyspace", ks)
	return nil
}
