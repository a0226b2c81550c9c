package shards

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

// fencer has both sides of Fence: it asks the copies of a shard for a new leader, and it answers for the local copy.
type fencer struct {
	copy        *copyState
	claim       *claim
	rollback    *rollback
	cleanup     *cleanup
	replacement *replacer
	conditions  *conditions
	successors  *successors
	prober      *prober

	slow slowFences
}

var errLost = errors.New("the copy is lost")

// fenceAnswer is the answer of one replica.
type fenceAnswer struct {
	replica *metapb.Replica
	held    leadership.Held
	err     error
}

// problem returns why the replica may have to be asked again, or "".
func (a fenceAnswer) problem(d *metapb.RangeDescriptor) string {
	switch {
	case a.err != nil:
		return reasonOf(a.err)
	case d.Shard.AcceptLoss && !a.held.Whole:
		return cmp.Or(a.held.Failure, "it has no complete copy")
	}
	return ""
}

// fenceAll makes several copies reject the former leader, and asks each how much data it holds. It returns when the
// answers suffice to choose the next leader. If an operator has accepted the loss of copies, any majority may lack
// writes, so fenceAll waits for all replicas.
func (fe *fencer) fenceAll(ctx context.Context, f leadership.Facts, step leadership.Step) error {
	c := fe.copy
	assert.Debug(step.Epoch == leadership.Epoch(f.Descriptor, f.Term),
		"the answers to Fence would count for another epoch")
	assert.Debug(c.serving.Load() == nil, "a copy looks for a leader while it may serve")
	answers := make(chan fenceAnswer, len(step.Replicas))
	for _, id := range step.Replicas {
		c.host.wg.Go(func() { answers <- fe.fenceInsisting(ctx, f, desc.Replica(f.Descriptor, id)) })
	}
	next, pending := step, slices.Clone(step.Replicas)
	awaitsOwn := false
	var problems []string
	var grace <-chan time.Time
	if step.Until != 0 {
		grace = time.After(step.Until.Sub(f.Now))
	}
	for range step.Replicas {
		select {
		case a := <-answers:
			id := base.ReplicaID(a.replica.ReplicaId)
			assert.Debug(slices.Contains(pending, id), "a replica has answered Fence twice")
			pending = slices.DeleteFunc(pending, func(other base.ReplicaID) bool { return other == id })
			if problem := a.problem(f.Descriptor); problem != "" {
				problems = append(problems, fmt.Sprintf("%s: %s", base.NodeID(a.replica.NodeId), problem))
			}
			c.updateUnlessRestarted(func() {
				if a.err == nil {
					c.core.OnHeld(step.Epoch, id, a.held)
				} else if f.Descriptor.Shard.AcceptLoss && desc.ModeOf(f.Descriptor) != desc.ModeDataless {
					c.core.OnNoAnswer(step.Epoch, id)
				} else if id == f.Replica {
					c.core.OnOwnFenceFailed(step.Epoch)
				}
				current := f
				current.Now = c.host.store.Now() // a wait that begins with this answer must get its full time
				next = c.core.Next(current)
			})
			if a.err != nil {
				fe.lookForProgress(step.Epoch, a.replica)
			}
		case <-grace:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
		switch {
		case next.Action == leadership.Fence && next.Until != 0 && !f.Descriptor.Shard.AcceptLoss:
			grace = time.After(next.Until.Sub(c.host.store.Now()))
		case next.Action == leadership.Fence || f.Descriptor.Shard.AcceptLoss: // more answers are needed
		case !slices.Contains(pending, f.Replica):
			return nil
		case !awaitsOwn:
			// Another copy could lead now. Wait briefly for the local copy: it usually holds as much data, and choosing
			// it saves a transfer of leadership.
			grace, awaitsOwn = time.After(ownFenceGrace), true
		}
	}
	if next.Action != leadership.Fence || len(problems) == 0 {
		return nil
	}
	slices.Sort(problems)
	return fmt.Errorf("%s (%s)", next.Reason, strings.Join(problems, "; "))
}

// lookForProgress finds out in the background whether a copy that has not answered Fence is loading its data, if the
// election would wait for that.
func (fe *fencer) lookForProgress(epoch uint64, r *metapb.Replica) {
	c := fe.copy
	node := base.NodeID(r.NodeId)
	c.mu.Lock()
	matters := c.core.AwaitsCrashedCopies()
	c.mu.Unlock()
	if !matters || c.group == nil || node != c.host.node && !c.host.store.SupportedBy(node) {
		return
	}
	c.host.spawn(func() {
		var all []*metapb.Condition
		if node == c.host.node {
			_, _ = c.group.monitor.read(c.host.ctx, c.shard) // a storage that does not answer shows no progress
			all = fe.conditions.latest()
		} else {
			all = fe.successors.ask(c.host.ctx, r, false /* toLead */).GetOfCopy()
		}
		if slices.ContainsFunc(all, (*metapb.Condition).GetProgressing) {
			c.updateUnlessRestarted(func() { c.core.OnLoading(epoch, c.host.store.Now()) })
		}
	})
}

// fenceInsisting is fenceReplica, and repeats a call that fails at once if the shard is asynchronous. A replica refuses
// until it has heard of the new term. The next round would ask again, but only after a crashed server has answered or
// timed out.
func (fe *fencer) fenceInsisting(ctx context.Context, f leadership.Facts, r *metapb.Replica) fenceAnswer {
	insists := desc.ModeOf(f.Descriptor) == desc.ModeAsync && base.ReplicaID(r.ReplicaId) != f.Replica
	call := func(ctx context.Context, limit time.Duration) fenceAnswer { return fe.fenceReplica(ctx, f, r, limit) }
	for began := time.Now(); ; {
		a := fe.slow.fence(fe.copy.host, f, r, call)
		if a.err == nil || !insists || time.Since(began) >= fenceInsistence {
			return a
		}
		select {
		case <-time.After(base.RetryMin):
		case <-ctx.Done():
			return a
		}
	}
}

// fenceReplica fences one replica. ctx must not end with the current step, because the copy should refuse the former
// leader in any case.
func (fe *fencer) fenceReplica(
	ctx context.Context, f leadership.Facts, r *metapb.Replica, limit time.Duration,
) fenceAnswer {
	c := fe.copy
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	req := &nodepb.FenceRequest{RangeId: uint64(c.id), ReplicaId: r.ReplicaId, Term: f.Term}
	req.Lineage, req.Shard = f.Descriptor.Shard.Lineage.GetId(), f.Descriptor.Shard.Id
	var resp *nodepb.FenceResponse
	var err error
	if to := base.NodeID(r.NodeId); to == c.host.node {
		probed := fe.prober.probeCandidate(f)
		resp, err = fe.answer(ctx, req)
		if err == nil && <-probed {
			resp.Effect = max(resp.Effect, leadership.Unfit)
		}
	} else {
		err = fe.successors.fenceUnlessRefused(ctx, f.Descriptor, r, func() (err error) {
			conn := c.host.router.ConnWithTimeout(to, limit+base.RequestTimeout) // so that ctx ends first
			resp, err = nodepb.NewShardsClient(conn).Fence(ctx, req)
			return err
		})
	}
	if err != nil {
		return fenceAnswer{replica: r, err: err}
	}
	held := leadership.Held{
		Position: leadership.PositionOf(resp.Position),
		Whole:    resp.Whole,
		History:  resp.History,
		Heard:    leadership.PositionOf(resp.Heard),
		Failure:  resp.Failure,
		Effect:   resp.Effect,

		RolledBack: resp.RolledBack,
		Crashed:    resp.Crashed,
		NotServed:  resp.NotServed,
	}
	held.LeadDelay = max(0, time.Duration(resp.LeadDelayMicros)*time.Microsecond)
	return fenceAnswer{r, held, held.Check(f.Descriptor)}
}

// answer fences the local copy for a new leader, and returns what the copy holds, and how fit it is.
func (fe *fencer) answer(ctx context.Context, req *nodepb.FenceRequest) (*nodepb.FenceResponse, error) {
	resp, err := fe.fenceLocally(ctx, req)
	if resp.GetWhole() {
		resp.Effect = max(fe.conditions.effect(ctx), fe.prober.finding())
	}
	return resp, err
}

// fenceLocally is answer without the effect.
func (fe *fencer) fenceLocally(ctx context.Context, req *nodepb.FenceRequest) (*nodepb.FenceResponse, error) {
	c := fe.copy
	replica := base.ReplicaID(req.ReplicaId)
	overlap := fe.cleanup.awaitCut(ctx)
	if err := fe.claim.lock(ctx); err != nil {
		return nil, err
	}
	defer fe.claim.unlock()
	st, ok := c.host.store.State(c.id)
	view := c.view()
	switch {
	case !ok || view == nil || st.Replica != replica:
		return nil, fmt.Errorf("replica %s is not on this node", replica)
	case desc.Replica(view.Descriptor, replica).GetKind() == desc.Witness:
		return nil, fmt.Errorf("replica %s is a witness", replica)
	case view.Descriptor.Shard.Id != req.Shard: // the answer would describe a predecessor or a successor
		return nil, fmt.Errorf("the replica stands for shard %d, not %d", view.Descriptor.Shard.Id, req.Shard)
	case st.Term != req.Term: // a later leader exists, or this replica has not heard of the calling leader
		return nil, fmt.Errorf("the replica is at term %d, not %d", st.Term, req.Term)
	case view.Descriptor.Shard.Lineage.GetId() != req.Lineage: // the answer would describe other data
		return nil, errNotMarked
	case errors.Is(overlap, errNotCut) && fe.claim.stored() == nil:
		// The copy has acknowledged nothing, and the replica's term keeps it from following a former leader later.
		return &nodepb.FenceResponse{}, nil
	case overlap != nil: // even if a loss is accepted, because the cut may produce the last copy of the data
		return nil, overlap
	}
	if desc.ModeOf(view.Descriptor) == desc.ModeDataless && c.host.stopping.Load() {
		return nil, errNodeStopping
	}
	var held shard.Held
	err := c.checkCapabilities(view.Descriptor)
	epoch := leadership.Epoch(view.Descriptor, req.Term)
	if err == nil {
		err = fe.replacement.enterEpoch(ctx, view.Descriptor, epoch)
	}
	if err == nil {
		held, err = fe.fenceStorage(ctx, view.Descriptor, replica, epoch)
	}
	if req.Lineage != 0 && held.Position == (shard.Position{}) { // restored or upgraded data does not start empty
		held.Whole = false
	}
	switch {
	case err != nil && ctx.Err() != nil: // the storage is still working on its answer
		return nil, err
	case view.Descriptor.Shard.AcceptLoss && err != nil && !errors.Is(err, errLost):
		return &nodepb.FenceResponse{Failure: reasonOf(err)}, nil
	case view.Descriptor.Shard.AcceptLoss && (err != nil || !held.Whole):
		// The operator accepted the loss of this copy, so it counts as empty.
		return &nodepb.FenceResponse{}, nil
	case err != nil:
		return nil, err
	}
	return fe.describe(view.Descriptor, replica, held)
}

// describe returns the answer of a copy that has been fenced. It fails if that answer must not count. The claim is
// locked.
func (fe *fencer) describe(
	d *metapb.RangeDescriptor, replica base.ReplicaID, held shard.Held,
) (*nodepb.FenceResponse, error) {
	rolledBack, err := fe.rollback.onFenced(held)
	if err != nil {
		return nil, err
	}
	crashed := held.Async.RolledBack && desc.ModeOf(d) == desc.ModeAsync
	rolledBack = rolledBack || held.Async.RolledBack && !crashed
	answer := leadership.Held{Position: positionOf(held.Position), RolledBack: rolledBack}
	if err := answer.CheckRolledBack(d); err != nil {
		return nil, err
	}
	return &nodepb.FenceResponse{
		Position:        answer.Position.Proto(),
		Whole:           held.Whole,
		History:         held.Origin.History,
		Heard:           positionOf(held.Async.Heard).Proto(),
		LeadDelayMicros: held.Candidacy.LeadDelay.Microseconds(),
		RolledBack:      rolledBack,
		Crashed:         crashed,
		NotServed:       fe.claim.provesNotServed(d, replica),
	}, nil
}

// fenceStorage fences the local copy. It first claims the shard if the range has no claim yet, and keeps an existing
// claim. The claim is locked.
func (fe *fencer) fenceStorage(
	ctx context.Context, d *metapb.RangeDescriptor, replica base.ReplicaID, epoch uint64,
) (shard.Held, error) {
	c := fe.copy
	if err := errors.Join(c.backoffError(), fe.claim.ensure(fe.claim.stored().GetReplicaId())); err != nil {
		return shard.Held{}, err
	}
	assert.Debug(fe.claim.stored() != nil, "the storage is called for a shard that is not claimed")
	held, err := c.group.Storage.Fence(ctx, c.shard, shard.Epoch(epoch))
	if err != nil || !held.Missing {
		return held, err
	}
	switch salvaged, err := c.salvage(ctx, d); {
	case err != nil:
		return held, err
	case salvaged:
		return c.group.Storage.Fence(ctx, c.shard, shard.Epoch(epoch))
	case fe.claim.mayHaveAcked(replica):
		return held, errLost
	}
	return shard.Held{Whole: !held.Origin.CannotCreate}, nil // a new copy is empty, but has no gaps
}
