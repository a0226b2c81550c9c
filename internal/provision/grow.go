package provision

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/shardstatus"
	"github.com/cairndb/cairn/meta/desc"
)

// A database that has started on one machine grows with the machines that join. The second machine gets an observer,
// because two voters would stop the database whenever either machine is down. With the third machine, all copies vote.

// fullCopies is the smallest number of voting copies that survives the loss of a machine without a witness.
const fullCopies = 3

// Grow gives a database with one voting copy the layout that its machines allow, and waits until the new copies work.
// It reports whether it has changed the policy. It leaves any other group alone, and one that does not exist yet.
// shards is the number of shards that the caller expects, so that a group which an operator has laid out stays as it
// is. joined is a node that must count, because its agent has just started, or 0.
func (p *Provisioner) Grow(ctx context.Context, group string, shards int, joined uint64) (changed bool, _ error) {
	if canGrow, err := p.canGrow(ctx, group, shards); err != nil || !canGrow {
		return false, err
	}
	layout, err := p.setGrownLayout(ctx, group, joined)
	if err != nil || layout == nil {
		return false, err
	}
	if layout.Observers > 0 {
		p.reportf("%s gets a second copy, which only follows: a failover needs a third machine", group)
		return true, p.awaitShards(ctx, group, shards, hasObserver)
	}
	p.reportf("%s grows to %d copies", group, layout.Replicas)
	// Until the copies vote, the verdict on the promises may be about the former policy.
	if err := p.awaitShards(ctx, group, shards, hasAllVoters); err != nil {
		return true, err
	}
	if err := p.AwaitReplicated(ctx); err != nil {
		return true, err
	}
	return true, p.shardWait().Kept(ctx, "" /* name: all */, 0 /* limit */)
}

// canGrow reports whether a group has its data, the given number of shards, and one voting copy.
func (p *Provisioner) canGrow(ctx context.Context, group string, shards int) (canGrow bool, _ error) {
	err := p.Await(ctx, func(ctx context.Context) (string, error) { // a new member may not serve yet
		exists, err := p.Exists(ctx, group)
		if err != nil || !exists {
			return "", err
		}
		groups, err := fetchGroups(ctx, p.cluster)
		if err != nil {
			return "", err
		}
		policy, err := p.cluster.GetPolicy(ctx, &clusterpb.GetPolicyRequest{Keyspace: group})
		canGrow = policy.GetStored().GetPlacement().GetReplicas() == 1
		if actual := int(groups[group].GetShards()); canGrow && actual != shards {
			p.warnf("%s keeps one copy, because it has %d shards, and the command expects %d", group, actual, shards)
			canGrow = false
		}
		return "", err
	})
	return canGrow, err
}

// setGrownLayout changes the policy of a group, and returns the new layout, or nil if the layout stays.
func (p *Provisioner) setGrownLayout(
	ctx context.Context, group string, joined uint64,
) (layout *metapb.PlacementPolicy, _ error) {
	err := p.Await(ctx, func(ctx context.Context) (string, error) {
		policy, err := p.cluster.GetPolicy(ctx, &clusterpb.GetPolicyRequest{Keyspace: group})
		if err != nil {
			return "", err
		}
		machines, err := p.machinesOf(ctx, group)
		if err != nil {
			return "", err
		} else if joined != 0 && !slices.Contains(machines, joined) {
			return "the agent of this machine has not attached to its node", nil
		}
		if !growLayout(policy.Stored.Placement, len(machines)) {
			return "", nil
		}
		_, err = p.cluster.SetPolicy(ctx, &clusterpb.SetPolicyRequest{Keyspace: group, Policy: policy.Stored})
		if code := status.Code(err); code == codes.InvalidArgument || code == codes.FailedPrecondition {
			return p.explainRefusedGrowth(ctx, group, policy.Stored.Generation, err)
		}
		layout = policy.Stored.Placement
		return "", err
	})
	return layout, err
}

// explainRefusedGrowth returns a reason to try again if another machine has changed the policy at the same time. Any
// other refusal, such as that of a storage without observers, is only a warning.
func (p *Provisioner) explainRefusedGrowth(
	ctx context.Context, group string, generation uint64, refusal error,
) (reason string, _ error) {
	policy, err := p.cluster.GetPolicy(ctx, &clusterpb.GetPolicyRequest{Keyspace: group})
	if err != nil || policy.Stored.Generation != generation {
		return "another command has changed the policy of " + group, err
	}
	p.warnf("%s keeps one copy: %s", group, status.Convert(refusal).Message())
	return "", nil
}

// growLayout adapts a layout to a number of machines, and reports whether it has changed it.
func growLayout(layout *metapb.PlacementPolicy, machines int) (changed bool) {
	switch {
	case layout.GetReplicas() != 1 || layout.Observers > 1 || len(layout.ObserverConstraints) > 0:
		return false // an operator has chosen this layout
	case machines >= fullCopies:
		layout.Replicas = fullCopies
		layout.Observers = 0
		return true
	case machines == 2 && layout.Observers == 0:
		layout.Observers = 1
		return true
	}
	return false
}

// machinesOf returns the nodes on which the agent of a group answers.
func (p *Provisioner) machinesOf(ctx context.Context, group string) (nodes []uint64, _ error) {
	resp, err := p.cluster.Status(ctx, &clusterpb.StatusRequest{ShardGroups: true})
	for _, g := range resp.GetShardGroups() {
		for _, a := range g.Agents {
			if g.Record.GetName() == group && a.Problem == "" {
				nodes = append(nodes, a.NodeId)
			}
		}
	}
	return nodes, err
}

// awaitShards waits until each shard of a group has passed a check, which otherwise returns the reason.
func (p *Provisioner) awaitShards(
	ctx context.Context, group string, shards int, check func(*clusterpb.ShardStatus) (reason string, ok bool),
) error {
	wait := p.shardWait()
	for id := range uint32(shards) {
		req := &clusterpb.ListShardsRequest{Group: group, First: id, Limit: 1}
		err := wait.Until(ctx, req, func(resp *clusterpb.ListShardsResponse) (string, bool) {
			return check(resp.Shards[0])
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func hasObserver(st *clusterpb.ShardStatus) (reason string, ok bool) {
	for _, r := range st.Descriptor_.GetReplicas() {
		if r.Kind == desc.Observer {
			waiting := shardstatus.CopyOn(st, r.NodeId).GetWaiting()
			reason := cmp.Or(waiting, fmt.Sprintf("n%d has not caught up", r.NodeId))
			return reason, shardstatus.StateOf(st, r) == shardstatus.CaughtUp
		}
	}
	return "the second copy has no place yet", false
}

func hasAllVoters(st *clusterpb.ShardStatus) (reason string, ok bool) {
	voters := 0
	for _, r := range st.Descriptor_.GetReplicas() {
		if r.Role == metapb.ReplicaRole_REPLICA_ROLE_VOTER {
			voters++
		}
	}
	reason = cmp.Or(shardstatus.WhyNotReady(st), fmt.Sprintf("%d of %d copies vote", voters, fullCopies))
	return reason, voters >= fullCopies
}
