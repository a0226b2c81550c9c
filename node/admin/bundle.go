package admin

import (
	"errors"
	"io"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/node/sysrecords"
)

// bundleStream sends the files of a debug bundle.
type bundleStream struct {
	grpc.ServerStreamingServer[clusterpb.BundleResponse]
}

// Bundle sends the files of a node. Those from memory come first, so that a node with a stalled disk still delivers
// them.
func (s *Cluster) Bundle(
	req *clusterpb.BundleRequest, stream grpc.ServerStreamingServer[clusterpb.BundleResponse],
) error {
	out, n := bundleStream{stream}, s.node.Parts()
	if req.NodeId != 0 && base.NodeID(req.NodeId) != s.node.Identity().NodeID {
		return s.relayBundle(req, out)
	}
	events, _ := n.Events.Read(&clusterpb.Filter{SinceUnixMicros: req.SinceUnixMicros}, 0 /* after */)
	if err := addMessages(out, "events.jsonl", events...); err != nil {
		return err
	}
	if err := n.Bundle(req.SinceUnixMicros, out.add); err != nil {
		return err
	}
	st, err := s.NodeStatus(out.Context(), &clusterpb.NodeStatusRequest{
		Ranges: true,
		Shards: &clusterpb.ListShardsRequest{},
	})
	if err != nil {
		return err
	}
	if err := addMessages(out, "status.json", st); err != nil || !s.hasReplica(base.KeyspaceSys) {
		return err
	}
	local := sysrecords.Serializable(n.Router)
	policies, policiesErr := sysrecords.Policies(out.Context(), local)
	operations, operationsErr := sysrecords.Operations(out.Context(), local)
	for _, op := range operations {
		operation.WithoutDeclaration(op)
	}
	return errors.Join(policiesErr, operationsErr, addMessages(out, "policies.jsonl", policies...),
		addMessages(out, "operations.jsonl", operations...))
}

// relayBundle sends the files of another node.
func (s *Cluster) relayBundle(req *clusterpb.BundleRequest, out bundleStream) error {
	members := s.node.Parts().Members.Nodes()
	i := slices.IndexFunc(members, func(r *metapb.NodeRecord) bool { return r.NodeId == req.NodeId })
	// Never relay twice. If a relayed request names another node, this node has taken over that node's address.
	if i < 0 || len(metadata.ValueFromIncomingContext(out.Context(), hopsHeader)) > 0 {
		return status.Errorf(codes.NotFound, "node %s not found: list the nodes with cairn node ls",
			base.NodeID(req.NodeId))
	}
	conn, err := s.node.Dial(members[i].Address)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	in, err := clusterpb.NewClusterClient(conn).Bundle(metadata.AppendToOutgoingContext(out.Context(), hopsHeader, "1"),
		req)
	for err == nil {
		var part *clusterpb.BundleResponse
		if part, err = in.Recv(); err == nil {
			err = out.Send(part)
		}
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

func (b bundleStream) add(name string, data []byte) error {
	for part := range slices.Chunk(data, bundlePartBytes) {
		if err := b.Send(&clusterpb.BundleResponse{Name: name, Data: part}); err != nil {
			return err
		}
	}
	return nil
}

// addMessages sends a file with one line of JSON for each message.
func addMessages[M proto.Message](b bundleStream, name string, messages ...M) (err error) {
	var data []byte
	for _, m := range messages {
		if data, err = (protojson.MarshalOptions{UseProtoNames: true}).MarshalAppend(data, m); err != nil {
			return err
		}
		data = append(data, '\n')
	}
	return b.add(name, data)
}
