package etcdapi

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/service"
)

// fillHeader adds this node's identity and the term to a header, which has only the revision.
func (a *API) fillHeader(ks base.KeyspaceID, h *pb.ResponseHeader) *pb.ResponseHeader {
	if h == nil {
		h = &pb.ResponseHeader{}
	}
	id := a.node.Identity()
	h.ClusterId, h.MemberId = id.ClusterID, uint64(id.NodeID)
	h.RaftTerm = a.node.Parts().Router.Term(ks)
	return h
}

// header returns the header for a response that does not come from a range, such as that of MemberList. If this node
// does not know the Raft term, because it has no replica, it reads a key to learn the term.
func (a *API) header(ctx context.Context, ks base.KeyspaceID) *pb.ResponseHeader {
	h := a.fillHeader(ks, nil)
	if h.RaftTerm == 0 {
		ctx, cancel := context.WithTimeout(ctx, service.HealthTimeout)
		defer cancel()
		req := &pb.RangeRequest{Key: []byte{0}, KeysOnly: true}
		if _, err := a.node.Parts().Router.Range(ctx, ks, req); err == nil {
			h.RaftTerm = a.node.Parts().Router.Term(ks)
		}
	}
	return h
}
