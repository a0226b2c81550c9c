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

// This file has the steps that a serving leader takes because of its group's policy: the conversion to an in-sync set,
// and the hand-over from a node that never_lead excludes. A failed attempt at either delays clients, so it is repeated
// only after a pause.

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
func (s *Shards) startConversion(ctx context.Context, c *localCopy, f leadership.Facts, step leadership.Step) error {
	if err := c.postponed.check(step); err != nil {
		return err
	}
	if err := s.checkConvertible(ctx, c, f.Descriptor); err != nil {
		return c.postponeConversion(step.Epoch, convertRecheck, err)
	}
	return s.changeCopies(ctx, c, f, step)
}

func (c *localCopy) postponeConversion(epoch uint64, pause time.Duration, cause error) error {
	reason := fmt.Errorf("%s: %w", leadership.ConversionWaits, cause)
	c.postponed = postponed{epoch, leadership.Convert, time.Now().Add(pause), reason}
	return reason
}

// checkConvertible returns an error unless all voters have caught up, and all copies can run with an in-sync set. An
// observer that is down does not count, because nothing waits for observers.
func (s *Shards) checkConvertible(ctx context.Context, c *localCopy, d *metapb.RangeDescriptor) error {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	lagging, err := s.Lagging(ctx, d)
	if err != nil {
		return err
	}
	req := &nodepb.RequireCapabilityRequest{RangeId: d.RangeId, Capability: string(shard.InSync)}
	for _, r := range d.Replicas {
		node, lags := base.NodeID(r.NodeId), slices.Contains(lagging, base.ReplicaID(r.ReplicaId))
		switch {
		case node == s.cfg.Node:
			err = c.require(shard.InSync)
		case !lags:
			_, err = nodepb.NewShardsClient(s.router.Conn(node)).RequireCapability(ctx, req)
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
func (s *Shards) resign(ctx context.Context, c *localCopy, step leadership.Step) error {
	if err := c.postponed.check(step); err != nil {
		return err
	}
	reason := errors.New(step.Reason)
	if !s.startHandOver(ctx, c, nil /* filter */) {
		return reason
	}
	c.postponed = postponed{step.Epoch, step.Action, time.Now().Add(policyRetry), reason} // a success ends the epoch
	return nil
}
