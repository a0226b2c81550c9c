package shards

import (
	"context"
	"time"

	"github.com/cairndb/cairn/shard"
)

// agentCopies connects the copies of a group to the client of their storage agent.
type agentCopies struct {
	host     *host
	registry *registry
	group    *localGroup
	monitor  *monitor
}

// OnAttaching implements agentclient.Copies.
func (a *agentCopies) OnAttaching() {
	a.host.applyFailoverAfter()
	a.registry.forgetUnclaimed(a.group)
}

// OnAttached implements agentclient.Copies.
func (a *agentCopies) OnAttached() {
	a.monitor.rate.agentIsNew.Store(true)
	a.wakeAll(false /* storageEnded */)
}

// OnDetached implements agentclient.Copies.
func (a *agentCopies) OnDetached() { a.wakeAll(true /* storageEnded */) }

// Notify implements agentclient.Copies.
func (a *agentCopies) Notify(id shard.ID) { a.monitor.notify(id) }

// CountRequests implements agentclient.Copies.
func (a *agentCopies) CountRequests(id shard.ID, requests uint64) {
	if c := a.registry.owner(shardName{a.group.Name, id}); c != nil {
		if l, ok := a.host.store.Lease(c.id); ok {
			l.CountRequests(c.id, requests)
		}
	}
}

// HandOver implements agentclient.Copies.
func (a *agentCopies) HandOver(ctx context.Context) {
	drain(ctx, processDrainTimeout, func() []*localCopy { return a.registry.ofGroup(a.group) })
}

// FailoverAfter implements agentclient.Copies.
func (a *agentCopies) FailoverAfter() time.Duration { return a.host.failoverAfter(a.group) }

// wakeAll wakes all copies of a group after its agent has attached or detached.
func (a *agentCopies) wakeAll(storageEnded bool) {
	for _, c := range a.registry.ofGroup(a.group) {
		if storageEnded {
			c.onStorageEnded()
		}
		c.wake()
	}
}
