package shards

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

// policySteps has the steps that a serving leader takes because of its group's policy: the conversion to an in-sync
// set, and the hand-over from a node that never_lead excludes. An impaired leader hands over in the same way. A failed
// attempt delays clients, so it is repeated only after a pause.
type policySteps struct {
	copy     *copyState
	inSync   *inSyncSet
	handOver *handOver

	postponed postponed // used only by the copy's steps
}

// postponed is a step that must not be repeated yet.
type postponed struct {
	epoch  uint64
	action leadership.Action
	until  time.Time
	reason error
}

// check returns the reason if a step is still postponed.
func (p postponed) check(step leadership.Step) error {
	if p.epoch == step.Epoch && p.action == step.Action && time.Now().Before(p.until) {
		return p.reason
	}
	return nil
}

// startConversion makes writes wait for all voters, if all of them are ready for an in-sync set.
func (ps *policySteps) startConversion(ctx context.Context, f leadership.Facts, step leadership.Step) error {
	if err := ps.postponed.check(step); err != nil {
		return err
	}
	if err := ps.checkConvertible(ctx, f.Descriptor); err != nil {
		return ps.postponeConversion(step.Epoch, convertRecheck, err)
	}
	return ps.inSync.change(ctx, f, step)
}

func (ps *policySteps) postponeConversion(epoch uint64, pause time.Duration, cause error) error {
	reason := fmt.Errorf("%s: %w", leadership.ConversionWaits, cause)
	ps.postponed = postponed{epoch, leadership.Convert, time.Now().Add(pause), reason}
	return reason
}

// checkConvertible returns an error unless all voters have caught up, and all copies can run with an in-sync set. An
// observer that is down does not count, because nothing waits for observers.
func (ps *policySteps) checkConvertible(ctx context.Context, d *metapb.RangeDescriptor) error {
	c := ps.copy
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	lagging, err := c.lagging(ctx, d)
	if err != nil {
		return err
	}
	req := &nodepb.RequireCapabilityRequest{RangeId: d.RangeId, Capability: string(shard.InSync)}
	for _, r := range d.Replicas {
		node, lags := base.NodeID(r.NodeId), slices.Contains(lagging, base.ReplicaID(r.ReplicaId))
		switch {
		case node == c.host.node:
			err = c.require(shard.InSync)
		case !lags:
			_, err = nodepb.NewShardsClient(c.host.router.Conn(node)).RequireCapability(ctx, req)
		case r.Kind != desc.Observer:
			err = errors.New("the copy has not caught up")
		}
		if err != nil {
			return fmt.Errorf("%s: %s", node, reasonOf(err))
		}
	}
	return nil
}

// resign starts a hand-over to any copy that may take over.
func (ps *policySteps) resign(ctx context.Context, step leadership.Step) error {
	if err := ps.postponed.check(step); err != nil {
		return err
	}
	reason := errors.New(step.Reason)
	if !ps.handOver.start(ctx, ps.handOver.checkAll(ctx), nil /* filter */) {
		return reason
	}
	ps.postponed = postponed{step.Epoch, step.Action, time.Now().Add(policyRetry), reason} // a success ends the epoch
	return nil
}
