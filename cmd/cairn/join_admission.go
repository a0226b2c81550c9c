package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/membership"
)

// This file has the steps of cairn join that the cluster or the agent can refuse.

// refusalPatience is how long a token or the node may be refused before the command gives up. A member may learn of a
// new token a moment late, and a node or an agent that is restarting may still report an earlier refusal.
const refusalPatience = 5 * time.Second

// lostAtThisAddress is the value of --replace-lost without a node. No node can have this name.
const lostAtThisAddress = "(none)"

// awaitAdmission waits until the node is a member, and prints why it is not.
func (in *installer) awaitAdmission(ctx context.Context) error {
	rejectedSince := time.Now()
	return in.awaitReason(ctx, func() (bool, string, error) {
		if in.isMember(ctx) {
			return true, "", nil
		}
		joining := in.whyNotMember(ctx)
		if !joining.TokenRejected {
			rejectedSince = time.Now()
			return false, joining.Reason, nil
		}
		if time.Since(rejectedSince) < refusalPatience {
			return false, in.machine.Join + " rejects the join token", nil
		}
		return false, "", errors.New("the join token is wrong, has expired, or was revoked: " +
			"run cairn setup --print-join on a member, and its output here")
	})
}

// whyNotMember returns the node's own reason, which is empty if the node gives none.
func (in *installer) whyNotMember(ctx context.Context) *membership.Joining {
	ctx, cancel := context.WithTimeout(ctx, cli.DirectoryTimeout)
	defer cancel()
	_, err := clusterpb.NewClusterClient(in.conn).NodeStatus(ctx, &clusterpb.NodeStatusRequest{})
	return cmp.Or(membership.JoiningOf(err), &membership.Joining{})
}

// removeLost removes the node that --replace-lost names, unless this machine has taken its place already.
func (in *installer) removeLost(ctx context.Context, lost string) error {
	if lost == "" || lost == lostAtThisAddress {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, cli.ChangeTimeout)
	defer cancel()
	cl := clusterpb.NewClusterClient(in.conn)
	failed := func(err error) error {
		return fmt.Errorf("this machine has joined, but %s was not removed: %s", lost, status.Convert(err).Message())
	}
	resp, err := cl.ListNodes(ctx, &clusterpb.ListNodesRequest{})
	if err != nil {
		return failed(err)
	}
	records := cli.RecordsOf(resp)
	id, err := cli.DirectoryOf(records).Parse(lost)
	if err != nil {
		return failed(err)
	}
	for _, r := range records {
		if r.NodeId == id && (liveness.IsFinal(r.State) || r.Address == in.machine.Endpoint()) {
			return nil
		}
	}
	req := &clusterpb.ChangeNodeRequest{NodeId: id, Change: clusterpb.NodeChange_NODE_CHANGE_REMOVE}
	if _, err := cl.ChangeNode(ctx, req); err != nil {
		return failed(err)
	}
	in.changed = true
	in.sayf("removed %s", lost)
	return nil
}

// awaitAttached waits until the agent has accepted the node. If the group does not exist yet, it returns at once.
func (in *installer) awaitAttached(ctx context.Context) error {
	refusedSince := time.Now()
	return in.awaitReason(ctx, func() (bool, string, error) {
		agent, err := in.agentStatus(ctx)
		switch {
		case err != nil:
			return false, status.Convert(err).Message(), nil
		case agent.GetRefusal() == "":
			refusedSince = time.Now()
		case time.Since(refusedSince) > refusalPatience:
			return false, "", fmt.Errorf("this machine has joined, but its agent refuses the node: %s\n"+
				"If %s has the data of a lost node, run systemctl stop %s && mv -T %[2]s %[2]s.lost, "+
				"and repeat the command. If that directory is a mount point, move its contents instead",
				agent.Refusal, in.machine.AgentDirectory(), in.machine.Agent.Program())
		}
		return agent.GetProblem() == "", agent.GetProblem(), nil
	})
}

// agentStatus returns what the node knows of its agent, or nil if the group does not exist.
func (in *installer) agentStatus(ctx context.Context) (*clusterpb.AgentStatus, error) {
	self := identityOf(ctx, in.conn).GetNodeId()
	ctx, cancel := context.WithTimeout(ctx, cli.StatusTimeout)
	defer cancel()
	resp, err := clusterpb.NewClusterClient(in.conn).Status(ctx, &clusterpb.StatusRequest{ShardGroups: true})
	for _, g := range resp.GetShardGroups() {
		for _, a := range g.Agents {
			if a.NodeId == self && a.Group == in.machine.Agent.Group {
				return a, nil
			}
		}
	}
	return nil, err
}
