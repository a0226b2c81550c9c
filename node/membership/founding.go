package membership

import (
	"context"
	"fmt"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/scheduler"
	"github.com/cairndb/cairn/node/sysrecords"
)

// One node creates a cluster, and at first holds its only replicas. An operator who asked for several nodes does not
// expect the loss of one disk to lose writes. So the founders, which are the nodes that consented to the creation,
// serve only once each of the first ranges has a second voter. They do not wait for a third voter: a quorum is two
// disks in both cases, and the third founder may have failed.

// awaitSecondVoters makes a founder wait until each of the first ranges has a second voter. It returns a *base.Fenced
// if that takes longer than foundingTimeout. Only Run calls it.
func (m *Members) awaitSecondVoters(ctx context.Context) error {
	if m.replicated {
		return nil
	}
	if shared, err := m.joiner.foundedWithOthers(); err != nil || !shared {
		return err
	}
	m.founding.Store(!m.IsProvisional()) // OnServing resets it, and has been called for a provisional node
	deadline := time.Now().Add(foundingTimeout)
	for ks := base.KeyspaceRoot; ks <= base.KeyspaceDefault; ks++ {
		for m.lacksSecondVoter(ctx, ks) {
			if time.Now().After(deadline) {
				return &base.Fenced{Reason: fmt.Sprintf(
					"the cluster is new, and only one node has a replica of %s: "+
						"start the other nodes that created it, "+
						"or restart this node without --bootstrap-expect to serve without redundancy", ks)}
			}
			select {
			case <-time.After(foundingPoll):
			case <-ctx.Done():
				return ctx.Err()
			}
		}
	}
	m.replicated = true
	return nil
}

// foundedWithOthers reports whether this node is one of several founders. After a restart it infers that from
// --bootstrap-expect.
func (j *Joiner) foundedWithOthers() (bool, error) {
	consent, err := j.cfg.Store.Consent()
	if err != nil || consent == nil {
		return false, err
	}
	return j.cfg.Expect > 1 || !j.wasMember && (!j.isSelf(consent) || j.hasConsents.Load()), nil
}

// lacksSecondVoter reports whether the first range of a keyspace is known to have a single voter although its policy
// asks for more. A range that does not answer acknowledges no writes, and must not keep the node from serving the other
// ranges.
func (m *Members) lacksSecondVoter(ctx context.Context, ks base.KeyspaceID) bool {
	if d := m.router.Where(ks, nil).Range; d != nil && !hasOnlyFirstVoter(d) {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, foundingTimeout)
	defer cancel()
	if d, err := m.router.Descriptor(ctx, ks, nil); err != nil || !hasOnlyFirstVoter(d) {
		return false
	}
	stored, _ := sysrecords.Policies(ctx, m.router) // after an error, the defaults ask for more voters
	policies := scheduler.Policies(stored)
	placement, ok := policies.Keyspaces[ks]
	if !ok {
		placement = policies.Default
	}
	return placement.Replicas > 1
}

// hasOnlyFirstVoter reports whether the node that created the cluster is a quorum of the range on its own. It is false
// for a range that has been through a recovery.
func hasOnlyFirstVoter(d *metapb.RangeDescriptor) bool {
	return d.Recovery == 0 && desc.HasQuorum(d, func(n base.NodeID) bool { return n == sysrecords.FounderID })
}
