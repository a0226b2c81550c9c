package admin

import (
	"context"
	"fmt"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// This file compares a request with what the storages of a shard group declare. An agent that is not attached now is
// checked by its own node, before it gets a copy.

// declaringAgents returns the agents of a group that have declared their storage.
func (s *Cluster) declaringAgents(ctx context.Context, group string) (agents []*clusterpb.AgentStatus) {
	req := &clusterpb.NodeStatusRequest{Shards: &clusterpb.ListShardsRequest{Group: group}}
	for _, answer := range s.node.Parts().Inspector.AskAll(ctx, req) {
		for _, a := range answer.Status.GetAgents() {
			if a.Group == group && a.Storage != nil {
				agents = append(agents, a)
			}
		}
	}
	return agents
}

// awaitDeclaringAgents is declaringAgents for a new group. If only an agent can know the group's defaults, it waits
// briefly for one that is starting.
func (s *Cluster) awaitDeclaringAgents(
	ctx context.Context, req *clusterpb.CreateKeyspaceRequest,
) ([]*clusterpb.AgentStatus, error) {
	for deadline := time.Now().Add(declarationWait); ctx.Err() == nil && time.Now().Before(deadline); {
		agents := s.declaringAgents(ctx, req.Name)
		if len(agents) > 0 || req.Storage == "" {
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
	agents, err := s.awaitDeclaringAgents(ctx, req)
	if err != nil {
		return err
	}
	if req.Storage != "" && len(agents) > 0 {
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
	return nil
}

// checkFirstWitness returns an error if a policy adds witnesses to a group whose storage cannot run with them.
func (s *Cluster) checkFirstWitness(ctx context.Context, req *clusterpb.SetPolicyRequest) error {
	if req.Keyspace == "" || req.Policy.GetPlacement().GetWitnesses() == 0 {
		return nil
	}
	present, _, err := s.node.Parts().Operations.Policy(ctx, &clusterpb.GetPolicyRequest{Keyspace: req.Keyspace})
	if err != nil || present.GetPlacement().GetWitnesses() > 0 {
		return err
	}
	for _, a := range s.declaringAgents(ctx, req.Keyspace) {
		if err := desc.CheckStorageMode(a.Storage, desc.ModeInSync); err != nil {
			return refuseStorage(a, err)
		}
	}
	return nil
}

func refuseStorage(a *clusterpb.AgentStatus, cause error) error {
	return &base.Refused{
		For:    base.RefusedMalformed,
		Reason: fmt.Sprintf("group %s on %s: %v", a.Group, base.NodeID(a.NodeId), cause),
	}
}
