package server

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
)

// fillHeader adds this node's identity and the term to a header, which has only the revision.
func (c *services) fillHeader(ks base.KeyspaceID, h *pb.ResponseHeader) *pb.ResponseHeader {
	if h == nil {
		h = &pb.ResponseHeader{}
	}
	id := c.Identity()
	h.ClusterId, h.MemberId = id.ClusterID, uint64(id.NodeID)
	h.RaftTerm = c.node().Router.Term(ks)
	return h
}

// header returns the header for a response that does not come from a range, such as that of MemberList. If this node
// does not know the Raft term, because it has no replica, it reads a key to learn the term.
func (c *services) header(ctx context.Context, ks base.KeyspaceID) *pb.ResponseHeader {
	h := c.fillHeader(ks, nil)
	if h.RaftTerm == 0 {
		ctx, cancel := context.WithTimeout(ctx, healthTimeout)
		defer cancel()
		if _, err := c.node().Router.Range(ctx, ks, &pb.RangeRequest{Key: []byte{0}, KeysOnly: true}); err == nil {
			h.RaftTerm = c.node().Router.Term(ks)
		}
	}
	return h
}
