package shards

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/reshard"
)

// This file has the steps of a split or merge during which the shards still serve.

// plan checks the request, and chooses the key and the new IDs.
func (a *attempt) plan(ctx context.Context) (err error) {
	ctx, cancel := context.WithTimeout(ctx, planTimeout)
	defer cancel()
	if err := cmp.Or(a.refresh(), a.request.Check(), a.checkNodes()); err != nil {
		return err
	}
	r, home := &a.request, a.homeIndex()
	assert.Debug(home >= 0, "the copy that runs a split or merge is not one of its sources")
	if err := a.ranges.CheckPlacement(ctx, r.Sources[home], r.Sources[len(r.Sources)-1-home]); err != nil {
		return err
	}
	if !r.IsMerge() && len(r.Key) == 0 {
		a.setWaiting("the storage is choosing the key")
		r.Key, err = a.askForKey(ctx)
		if err != nil {
			return err
		}
	}
	a.cut = r.Cut()
	if !a.dryRun {
		first, err := a.ranges.AllocateShards(ctx, r.Sources[0], len(a.cut.To))
		if err == nil && !r.IsMerge() {
			a.rightRange, err = a.ranges.AllocateRange(ctx)
		}
		if err != nil {
			return errors.New("the cluster has not assigned new IDs: " + reasonOf(err))
		}
		for i, p := range a.cut.To {
			p.Id = first + uint32(i)
		}
	}
	a.update(func(st *clusterpb.Reshard) { st.Cut, st.Waiting = a.cut, a.pendingMove() })
	return nil
}

// refresh updates the descriptors of the sources that this node leads. It fails if the attempt's epoch is ending.
func (a *attempt) refresh() error {
	for i, d := range a.request.Sources {
		if c := a.registry.servingCopy(d); c != nil {
			if current := c.descriptor(); current != nil && desc.ShardNumber(current) == uint32(c.shard) {
				a.request.Sources[i] = current
			}
		}
	}
	if a.host.stopping.Load() {
		return errNodeStopping
	}
	if right := a.home.serving.Load(); right == nil || right.epoch != a.epoch {
		return errLeaderChanged
	}
	return nil
}

// checkNodes returns an error if a node is down that the attempt needs.
func (a *attempt) checkNodes() error {
	d := a.request.Sources[a.homeIndex()]
	return a.request.CheckNodes(d, a.unreachableCopies(d))
}

func (a *attempt) unreachableCopies(d *metapb.RangeDescriptor) reshard.Absences {
	absent := reshard.Absences{}
	for _, r := range d.Replicas {
		n := base.NodeID(r.NodeId)
		if answers, known := a.host.store.Answers(n); n != a.host.node && known && !answers {
			absent[n] = "is unreachable"
		}
	}
	return absent
}

func (a *attempt) askForKey(ctx context.Context) ([]byte, error) {
	splitter, err := a.home.splitter()
	if err != nil {
		return nil, err
	}
	key, err := splitter.SplitKey(ctx, a.home.shard, a.request.ByLoad)
	// An agent has the same deadline, and may end the call just before the timer of ctx fires.
	if deadline, ok := ctx.Deadline(); ctx.Err() != nil || ok && !time.Now().Before(deadline) {
		err = noAnswer(planTimeout)
	}
	if err != nil {
		return nil, errors.New("the storage cannot choose a key: " + reasonOf(err))
	}
	return a.request.ChooseKey(key)
}

func (a *attempt) homeIndex() int {
	isHome := func(d *metapb.RangeDescriptor) bool { return base.RangeID(d.RangeId) == a.home.id }
	return slices.IndexFunc(a.request.Sources, isHome)
}

// pendingMove describes the move that a merge still needs, or returns "".
func (a *attempt) pendingMove() string {
	sources, home := a.request.Sources, a.homeIndex()
	if !a.request.IsMerge() || desc.SameNodes(sources[0], sources[1]) {
		return ""
	}
	return fmt.Sprintf("%s has to move to the nodes of %s", desc.ShardName(sources[1-home]), a.home.shardName)
}

// gather waits until both sources of a merge are on the same nodes, and this node leads them.
func (a *attempt) gather(ctx context.Context) error {
	assert.Debug(len(a.request.Sources) == 2, "only the two sources of a merge are gathered")
	sources, home := a.request.Sources, a.homeIndex()
	move := newGathering(a.host.readCopy)
	pauses := base.Backoff{Min: reshardPoll, Max: base.RetryMax}
	for pause := pauses.Min; ; pause = pauses.Next(pause) {
		previous := sources[1-home]
		if d, err := a.host.shardAt(ctx, previous.KeyspaceId, previous.Start); err == nil {
			if desc.ShardNumber(d) != desc.ShardNumber(previous) {
				return fmt.Errorf("%s has ended in another split or merge", desc.ShardName(previous))
			}
			sources[1-home] = d
		}
		if err := cmp.Or(a.refresh(), desc.CheckReshard(sources[home]), a.checkNodes()); err != nil {
			return err
		}
		other := sources[1-home]
		if err := desc.CheckSameAcks(sources[home], other); err != nil { // a conversion has overtaken the merge
			return err
		}
		waiting := cmp.Or(a.pendingMove(), reasonOf(desc.Mergeable(sources[0], sources[1])))
		if waiting == "" && a.registry.servingCopy(other) != nil {
			return nil
		}
		waiting = cmp.Or(waiting, fmt.Sprintf("the leader of %s has to move to %s", desc.ShardName(other), a.host.node))
		if err := a.ranges.Gather(ctx, sources[home], other); err != nil {
			if _, refused := errors.AsType[*base.Refused](err); refused {
				return err
			}
			waiting += ": " + reasonOf(err)
		}
		a.setWaiting(waiting)
		switch {
		case other.Shard.Paused:
			return a.request.Check()
		case move.hasStalled(ctx, other):
			return errors.New("the shards have not come together in time: " + waiting)
		}
		if !sleep(ctx, pause) {
			return ctx.Err()
		}
	}
}

// prepareAll runs PrepareCut on all nodes with a copy, and returns those on which it has succeeded.
func (a *attempt) prepareAll(ctx context.Context) (prepared reshard.Prepared, _ error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	req := &nodepb.PrepareCutRequest{Id: a.id, Cut: a.cut}
	for _, d := range a.request.Sources {
		req.RangeIds = append(req.RangeIds, d.RangeId)
	}
	d := a.request.Sources[0]
	results, down := make(chan reshard.Preparation, len(d.Replicas)), a.unreachableCopies(d)
	var pending []base.NodeID
	for _, r := range d.Replicas {
		if n := base.NodeID(r.NodeId); r.Kind != desc.Witness && down[n] == "" {
			pending = append(pending, n)
			go func() { results <- a.prepareOn(ctx, n, req) }()
		}
	}
	for len(pending) > 0 {
		a.setWaiting(fmt.Sprintf("the storage on %s is preparing the cut", pending[0]))
		select {
		case result := <-results:
			assert.Debug(slices.Contains(pending, result.Node), "a node has answered PrepareCut twice")
			pending = slices.DeleteFunc(pending, func(n base.NodeID) bool { return n == result.Node })
			if err := cmp.Or(ctx.Err(), prepared.Add(d, result)); err != nil {
				return nil, err
			}
		case <-time.After(base.RetryMax):
			if err := cmp.Or(a.refresh(), a.request.Check()); err != nil {
				return nil, err
			}
			if home := a.homeIndex(); a.request.IsMerge() { // keeps the other shard here; the stop checks the result
				_ = a.ranges.Gather(ctx, a.request.Sources[home], a.request.Sources[1-home])
			}
		}
	}
	return prepared, nil
}

// prepareOn waits for PrepareCut on a node, which ends a call that makes no progress.
func (a *attempt) prepareOn(ctx context.Context, n base.NodeID, req *nodepb.PrepareCutRequest) reshard.Preparation {
	for {
		resp, err := nodepb.NewShardsClient(a.host.router.Conn(n)).PrepareCut(ctx, req)
		if err != nil || resp.Done {
			return reshard.Preparation{Node: n, Unreachable: err != nil, Refusal: resp.GetRefusal()}
		}
	}
}
