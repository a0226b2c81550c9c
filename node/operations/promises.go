package operations

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/meta/scheduler"
	"github.com/cairndb/cairn/node/sysrecords"
)

// This file stores the defaults of the policy survive, which rise with the nodes, and fall only when an operator
// changes a policy. They are all in the cluster's policy record, so that one transaction can change any of them.

// promiseKeeper raises the stored defaults while this node leads `sys`. Only one goroutine uses it.
type promiseKeeper struct {
	cfg    *Config
	ledger *ledger
	// The records from which the stored defaults were last derived.
	nodes    []*metapb.NodeRecord
	policies []*metapb.PolicyRecord
}

// Step runs after each change of `sys`, but derives the defaults at most once per promiseInterval.
func (k *promiseKeeper) Step(ctx context.Context) (schedule, error) {
	if !leadsSys(k.cfg.Store) {
		k.nodes, k.policies = nil, nil
		return idle, nil
	}
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	var read *records
	unchanged := false
	err := k.ledger.transact(ctx, func(r *records, t *sysrecords.Txn) (bool, error) {
		read = r
		unchanged = slices.EqualFunc(k.nodes, r.nodes, samePlace) &&
			slices.EqualFunc(k.policies, r.policies, func(a, b *metapb.PolicyRecord) bool { return proto.Equal(a, b) })
		if unchanged {
			return false, nil
		}
		updated := withDefaultPromises(r.nodes, r.policies, r.policies)
		if maps.Equal(updated.DefaultPromises, clusterRecord(r.policies).DefaultPromises) {
			return false, nil
		}
		r.requirePoliciesUnchanged(t)
		t.PutMessage(sysrecords.PolicyKey(0 /* ks: the whole cluster */), updated)
		return true, nil
	})
	if err != nil || unchanged {
		return idle, err
	}
	k.nodes, k.policies = read.nodes, read.policies
	return schedule{after: promiseInterval}, nil
}

// samePlace reports whether two records of a node allow the same promises.
func samePlace(a, b *metapb.NodeRecord) bool {
	sameTier := func(x, y *metapb.LocalityTier) bool { return proto.Equal(x, y) }
	return a.NodeId == b.NodeId && a.State == b.State && slices.EqualFunc(a.Locality, b.Locality, sameTier) &&
		slices.Equal(scheduler.Attributes(a), scheduler.Attributes(b))
}

// requirePoliciesUnchanged makes a transaction fail if any policy was written since the records were read.
func (r *records) requirePoliciesUnchanged(t *sysrecords.Txn) {
	start, end := sysrecords.PolicySpan()
	t.IfNotWrittenAfter(r.readRevision, start, end)
}

// clusterRecord returns the policy record of the cluster, which is empty if there is none.
func clusterRecord(policies []*metapb.PolicyRecord) *metapb.PolicyRecord {
	return cmp.Or(policy.Of(policies, 0 /* ks: the whole cluster */), &metapb.PolicyRecord{})
}

// replacePolicy returns the policies with p in place of the record of its keyspace.
func replacePolicy(policies []*metapb.PolicyRecord, p *metapb.PolicyRecord) []*metapb.PolicyRecord {
	others := slices.DeleteFunc(slices.Clone(policies), func(o *metapb.PolicyRecord) bool {
		return o.KeyspaceId == p.KeyspaceId
	})
	return append(others, p)
}

// snapshotOfNodes returns a snapshot without ranges.
func snapshotOfNodes(nodes []*metapb.NodeRecord, policies []*metapb.PolicyRecord) *allocator.Snapshot {
	s := allocator.NewSnapshot()
	s.SetPolicy(scheduler.Policies(policies))
	for _, n := range scheduler.PlannerNodes(nodes, nil /* health */, nil /* ops */) {
		s.SetNode(n)
	}
	return s
}

// withDefaultPromises returns a copy of the cluster's record in after, with the defaults that hold once the policies
// have changed from before to after.
func withDefaultPromises(nodes []*metapb.NodeRecord, before, after []*metapb.PolicyRecord) *metapb.PolicyRecord {
	p := proto.CloneOf(clusterRecord(after))
	p.DefaultPromises = map[uint64]string{}
	for k, name := range allocator.DefaultPromises(snapshotOfNodes(nodes, before), snapshotOfNodes(nodes, after)) {
		p.DefaultPromises[uint64(k)] = name
	}
	return p
}

// checkPromise refuses a change of a policy that makes a stated promise impossible. A promise that was impossible
// before does not prevent other changes, which the operator may need during an outage.
func checkPromise(nodes []*metapb.NodeRecord, policies []*metapb.PolicyRecord, updated *metapb.PolicyRecord) error {
	k := base.KeyspaceID(updated.KeyspaceId)
	why := allocator.CheckPromise(snapshotOfNodes(nodes, replacePolicy(policies, updated)), k)
	if why == "" || why == allocator.CheckPromise(snapshotOfNodes(nodes, policies), k) {
		return nil
	}
	return refuse(why, "the nodes have "+(&cluster{nodes: nodes}).localities()+
		"; add nodes or replicas first, or set survive lower")
}

// addPolicy adds a changed policy to a transaction, together with the defaults that follow from it.
func (r *records) addPolicy(t *sysrecords.Txn, updated *metapb.PolicyRecord) {
	ofCluster := withDefaultPromises(r.nodes, r.policies, replacePolicy(r.policies, updated))
	r.requirePoliciesUnchanged(t)
	if updated.KeyspaceId == 0 {
		updated.DefaultPromises = ofCluster.DefaultPromises
	} else if !maps.Equal(ofCluster.DefaultPromises, clusterRecord(r.policies).DefaultPromises) {
		t.PutMessage(sysrecords.PolicyKey(0 /* ks: the whole cluster */), ofCluster)
	}
	t.PutMessage(sysrecords.PolicyKey(base.KeyspaceID(updated.KeyspaceId)), updated)
}
