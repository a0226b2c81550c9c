package placement

import (
	"context"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/meta/scheduler"
	"github.com/cairndb/cairn/node/sysrecords"
)

// sysState holds the policies and operations from sys. It is immutable.
type sysState struct {
	policies   []*metapb.PolicyRecord
	operations []*metapb.Operation
	policy     allocator.Policy // the effective policy, derived from policies
}

// watchSys reads policies and operations when the local replica of sys signals a change, and periodically. A node
// without a replica of sys gets no signals, so it polls more often while it runs a scheduler, because an operator may
// be waiting for that scheduler to act.
func (p *Placement) watchSys() {
	loaded := sync.OnceFunc(func() { close(p.loaded) })
	for {
		err := p.readSys()
		if err == nil {
			loaded()
		} else if p.ctx.Err() == nil {
			p.cfg.Logger.Debug("cannot read policies and operations; trying again", "error", err)
		}
		interval := base.NodesInterval
		if _, local := p.store.State(base.RangeSys); err != nil || !local && len(p.allRunners()) > 0 {
			interval = scheduler.DecideInterval
		}
		select {
		case <-p.ctx.Done():
			return
		case <-p.sysWake:
		case <-periodic.After(p.cfg.Node, interval):
		}
	}
}

func (p *Placement) readSys() error {
	ctx, cancel := context.WithTimeout(p.ctx, base.RequestTimeout)
	defer cancel()
	local := sysrecords.Serializable(p.router)
	policies, err := sysrecords.Policies(ctx, local)
	if err != nil {
		return err
	}
	operations, err := sysrecords.Operations(ctx, local)
	if err != nil {
		return err
	}
	p.mu.Lock()
	before := p.sysState
	current := &sysState{policies: policies, operations: operations, policy: before.policy}
	samePolicies := before.policy.Moves > 0 && sameRecords(before.policies, policies)
	if !samePolicies {
		current.policy = scheduler.Policies(policies)
	}
	p.sysState = current
	p.mu.Unlock()
	if !samePolicies {
		p.store.LimitSnapshots(clusterPolicy(policies).GetSnapshotBytesPerSecond())
		p.cfg.OnPolicies(policies)
	}
	if !samePolicies || !sameRecords(before.operations, operations) {
		for _, r := range p.allRunners() {
			r.update(func(r *runner) { r.sysStateChanged = true })
		}
	}
	return nil
}

func sameRecords[M proto.Message](a, b []M) bool {
	return slices.EqualFunc(a, b, func(x, y M) bool { return proto.Equal(x, y) })
}

// clusterPolicy returns the stored policy of the cluster, or nil.
func clusterPolicy(policies []*metapb.PolicyRecord) *metapb.ClusterPolicy {
	for _, r := range policies {
		if r.KeyspaceId == 0 {
			return r.GetCluster()
		}
	}
	return nil
}
