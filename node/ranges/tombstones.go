package ranges

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/systable"
	"github.com/cairndb/cairn/raftgroup"
)

// watchTombstones deletes the ranges that have survived the drop of their keyspace, because a majority of their replicas was down or cut off.
func (c *Controller) watchTombstones() {
	tick := time.NewTicker(OrphanAfter)
	defer tick.Stop()
	clean := map[base.KeyspaceID]bool{}
	for {
		if err := c.applyTombstones(clean); err != nil && c.ctx.Err() == nil {
			c.cfg.Logger.Debug("cannot check for dropped keyspaces; trying again", "error", err)
		}
		select {
		case <-c.ctx.Done():
			return
		case <-tick.C:
		}
	}
}

// applyTombstones removes the local replicas of the keyspaces with a tombstone. It skips those in clean, and adds those of which it finds no replica. A replica
// that arrives after that is either published, or has no leader and is removed by checkMembership. The leader of `sys` deletes what was published.
func (c *Controller) applyTombstones(clean map[base.KeyspaceID]bool) error {
	ctx, cancel := context.WithTimeout(c.ctx, base.RequestTimeout)
	defer cancel()
	dropped, err := systable.Tombstones(ctx, c.router)
	if err != nil {
		return err
	}
	pending := slices.DeleteFunc(slices.Clone(dropped), func(ks base.KeyspaceID) bool { return clean[ks] })
	for _, ks := range pending {
		clean[ks] = true
	}
	if len(pending) > 0 { // Views reads the disk for each replica that hibernates
		for id, v := range c.store.Views() {
			if ks := base.KeyspaceID(v.Descriptor.KeyspaceId); slices.Contains(pending, ks) {
				c.cfg.Logger.Info("removing replica", "range", id, "reason", "keyspace dropped", "keyspace", ks)
				c.router.Forget(v.Descriptor)
				c.store.RemoveReplica(id)
				delete(clean, ks) // the removal has no effect on a replica that has not started yet
			}
		}
	}
	if st, _ := c.store.State(base.RangeSys); st.Role != raftgroup.Leader {
		return nil
	}
	for _, ks := range dropped {
		err = errors.Join(err, c.keyspaces.dropIndexed(ctx, ks, map[uint64]bool{}, func() error { return nil }))
	}
	return err
}
