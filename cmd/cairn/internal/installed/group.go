package installed

import (
	"context"
	"net"
	"slices"
	"strconv"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/shardstatus"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/shard/profile"
)

// Locate returns v with the addresses of the servers that run the agent's group. Leader is that of shard 0, and
// is empty if no copy of that shard serves.
func (a *Agent) Locate(ctx context.Context, conn *grpc.ClientConn, v profile.Values) (profile.Values, error) {
	req := &clusterpb.ListShardsRequest{Group: a.Group, Limit: 1}
	resp, err := clusterpb.NewClusterClient(conn).ListShards(ctx, req)
	if err != nil {
		return v, err
	}
	v.Leader, v.Endpoints, v.Addresses = "", nil, map[string][]string{}
	for _, agent := range resp.Group.GetAgents() {
		if shardstatus.CopyOn(resp.Shards[0], agent.NodeId).GetServes() {
			v.Leader = agent.Endpoint
		}
		if agent.Endpoint != "" { // a witness has none
			v.Endpoints = append(v.Endpoints, agent.Endpoint)
		}
	}
	slices.Sort(v.Endpoints)
	for _, endpoint := range v.Endpoints {
		host, _, _ := net.SplitHostPort(endpoint) // the agent has checked it
		for name, port := range a.Ports {
			v.Addresses[name] = append(v.Addresses[name], net.JoinHostPort(host, strconv.Itoa(port)))
		}
	}
	return v, nil
}

// Roots returns the certificates with which clients verify the servers, in PEM. It returns "" until the group has a
// CA, which is as soon as one agent has attached to its node.
func (a *Agent) Roots(ctx context.Context, conn *grpc.ClientConn) (string, error) {
	req := &clusterpb.GetGroupAuthorityRequest{Group: a.Group}
	resp, err := clusterpb.NewVaultClient(conn).GetGroupAuthority(ctx, req)
	var roots []byte
	for _, authority := range resp.GetAuthorities() {
		roots = append(roots, pki.EncodeCertificates(authority.Certificate)...)
	}
	return string(roots), err
}
