package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/policy"
)

// This file compares a request with what the storages of a shard group declare. An agent that is not attached now is
// checked by its own node, before it gets a copy.

// attachedAgents returns the agents of a group that answer. An empty name stands for all groups.
func (s *Cluster) attachedAgents(ctx context.Context, group string) (agents []*clusterpb.AgentStatus) {
	req := &clusterpb.NodeStatusRequest{Shards: &clusterpb.ListShardsRequest{Group: group}}
	for _, answer := range s.node.Parts().Inspector.AskAll(ctx, req) {
		for _, a := range answer.Status.GetAgents() {
			if (group == "" || a.Group == group) && (a.Storage != nil || a.Problem == "") {
				agents = append(agents, a)
			}
		}
	}
	return agents
}

// declaring returns the agents that have declared their storage.
func declaring(agents []*clusterpb.AgentStatus) []*clusterpb.AgentStatus {
	return slices.DeleteFunc(slices.Clone(agents), func(a *clusterpb.AgentStatus) bool { return a.Storage == nil })
}

// awaitAgents is attachedAgents for a new group. If only an agent can know the group's defaults, it waits briefly for
// one that is starting.
func (s *Cluster) awaitAgents(
	ctx context.Context, req *clusterpb.CreateKeyspaceRequest,
) ([]*clusterpb.AgentStatus, error) {
	for deadline := time.Now().Add(declarationWait); ctx.Err() == nil && time.Now().Before(deadline); {
		agents := s.attachedAgents(ctx, req.Name)
		if len(declaring(agents)) > 0 || req.Storage == "" {
			return agents, nil
		}
		select {
		case <-time.After(declarationPoll):
		case <-ctx.Done():
		}
	}
	return nil, &base.Refused{
		For:     base.RefusedState,
		Reason:  fmt.Sprintf("no agent of the group %s has declared the storage %q", req.Name, req.Storage),
		Instead: "start the agents first, and check both names",
	}
}

// fitGroupToStorage gives a new group the default mode of the storage that the request names. It fails if any storage
// of the group cannot keep the group's guarantees.
func (s *Cluster) fitGroupToStorage(ctx context.Context, req *clusterpb.CreateKeyspaceRequest) error {
	desc.SetDefaultMode(req.ShardGroup, desc.ImpliedStorage(req.Storage))
	if req.ShardGroup.Dataless {
		return nil
	}
	attached, err := s.awaitAgents(ctx, req)
	if err != nil {
		return err
	}
	agents := declaring(attached)
	// A database that elects its own leaders has only that mode, so the request need not name the storage.
	selfElecting := desc.ModeSelfElecting.String()
	if len(agents) > 0 && (req.Storage != "" || slices.Contains(agents[0].Storage.Modes, selfElecting)) {
		desc.SetDefaultMode(req.ShardGroup, agents[0].Storage)
	}
	for _, a := range agents {
		if req.Storage != "" && a.Storage.Name != req.Storage {
			return refuseStorage(a, fmt.Errorf("the storage is %s, not %s", a.Storage.Name, req.Storage))
		}
		if err := desc.CheckStorage(a.Storage, req.ShardGroup, req.Placement.GetWitnesses()); err != nil {
			return refuseStorage(a, err)
		}
	}
	if desc.PartitionedGroup(req.ShardGroup) && slices.Contains(lackedByAll(attached), string(policy.Split)) {
		return refuseStorage(attached[0], errors.New("the storage cannot split its shards: omit --partition"))
	}
	return refuseIgnored(req.Name, &metapb.PolicyRecord{Placement: req.Placement}, attached)
}

// checkStorages returns an error if a group's policy gains a key that its storage would not obey. A key of the whole
// cluster also governs Cairn's own ranges, so the result is then a warning for each group that ignores it.
func (s *Cluster) checkStorages(ctx context.Context, req *clusterpb.SetPolicyRequest) (warnings []string, _ error) {
	if req.Shard != nil || policy.Added(nil /* old */, req.Policy) == nil {
		return nil, nil
	}
	present, _, err := s.node.Parts().Operations.Policy(ctx, &clusterpb.GetPolicyRequest{Keyspace: req.Keyspace})
	added := policy.Added(present, req.Policy)
	if err != nil || added == nil {
		return nil, err
	}
	agents := s.attachedAgents(ctx, req.Keyspace)
	if req.Keyspace == "" {
		for _, a := range agents {
			warnings = append(warnings, policy.Ignored(a.Group, a.Lacks, nil /* own */, added)...)
		}
		slices.Sort(warnings)
		return slices.Compact(warnings), nil
	}
	for _, a := range agents {
		if err := desc.CheckStorageMode(a.Storage, desc.ModeInSync); err != nil && added.Placement.GetWitnesses() > 0 {
			return nil, refuseStorage(a, err)
		}
	}
	return nil, refuseIgnored(req.Keyspace, &metapb.PolicyRecord{Placement: added.Placement}, agents)
}

// refuseIgnored returns an error if none of a group's storages obeys a key of a record. If only some lack a feature,
// they may be waiting for their upgrade, and cairn status says so.
func refuseIgnored(group string, p *metapb.PolicyRecord, agents []*clusterpb.AgentStatus) error {
	ignored := policy.Ignored(group, lackedByAll(agents), p, nil /* cluster */)
	if len(ignored) == 0 {
		return nil
	}
	return &base.Refused{
		For:     base.RefusedMalformed,
		Reason:  ignored[0],
		Instead: "leave the key out, or upgrade the database or its agent",
	}
}

func lackedByAll(agents []*clusterpb.AgentStatus) (features []string) {
	for i, a := range agents {
		if i == 0 {
			features = slices.Clone(a.Lacks)
		}
		features = slices.DeleteFunc(features, func(f string) bool { return !slices.Contains(a.Lacks, f) })
	}
	return features
}

func refuseStorage(a *clusterpb.AgentStatus, cause error) error {
	return &base.Refused{
		For:    base.RefusedMalformed,
		Reason: fmt.Sprintf("group %s on %s: %v", a.Group, base.NodeID(a.NodeId), cause),
	}
}
