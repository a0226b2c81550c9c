package etcdapi

import (
	"cmp"
	"context"
	"slices"
	"strconv"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/sysrecords"
)

// memberService implements etcd's Cluster service. Its members are the cluster's nodes, whether or not they hold a
// replica of the client's keyspace. Membership changes when nodes join and leave, not through this service.
type memberService struct {
	pb.UnimplementedClusterServer
	api *API
}

// MemberList lists the nodes: from `sys` for linearizable requests, otherwise as known to this node.
func (s *memberService) MemberList(ctx context.Context, req *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	nodes := s.api.node.Parts().Members.Nodes()
	if req.Linearizable {
		var err error
		if nodes, err = sysrecords.Nodes(ctx, s.api.node.Parts().Router); err != nil {
			return nil, err
		}
	}
	resp := &pb.MemberListResponse{Header: s.api.header(ctx, base.KeyspaceDefault)}
	scheme := "https://"
	if caller.FromContext(ctx).Kind == caller.Insecure { // return URLs with the scheme that the client uses
		scheme = "http://"
	}
	for _, n := range nodes {
		if !liveness.IsFinal(n.State) {
			resp.Members = append(resp.Members, toMember(n, scheme))
		}
	}
	if port, bound := s.api.boundPort(ctx); bound {
		useBoundPort(resp, port)
	}
	return resp, nil
}

// useBoundPort replaces the port in the client URLs with the port that the client uses, which is bound to a keyspace.
// Clients with auto-sync adopt these URLs, and the main port would give them another keyspace. A node knows only its
// own ports, so it assumes the same port on other hosts, and gives no URL for other nodes of its own host.
func useBoundPort(resp *pb.MemberListResponse, port int) {
	var own []string
	for _, m := range resp.Members {
		for i, url := range m.ClientURLs {
			m.ClientURLs[i] = url[:strings.LastIndexByte(url, ':')+1] + strconv.Itoa(port)
		}
		if m.ID == resp.Header.MemberId {
			own = m.ClientURLs
		}
	}
	for _, m := range resp.Members {
		if m.ID != resp.Header.MemberId && slices.Equal(m.ClientURLs, own) {
			m.ClientURLs = nil
		}
	}
}

// toMember converts a node record. Every node serves clients, whatever replicas it holds, so no node is reported as a
// learner, which clients would skip. As in etcd, a node that does not serve yet has no name and no client URLs. A node
// whose address was taken by another one has no URLs until it announces a new address.
func toMember(n *metapb.NodeRecord, scheme string) *pb.Member {
	m := &pb.Member{ID: n.NodeId}
	if n.Address == "" {
		return m
	}
	url := scheme + n.Address
	m.PeerURLs = []string{url}
	if n.State != metapb.NodeState_NODE_STATE_JOINING {
		m.Name = cmp.Or(n.Name, base.NodeID(n.NodeId).String())
		m.ClientURLs = []string{url}
	}
	return m
}
