package server

import (
	"context"
	"net/http"

	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/node/console"
	"github.com/cairndb/cairn/node/security/authz"
)

// streamConsole serves the stream of the console until the server stops, or the caller loses a permission.
func (s *Server) streamConsole(w http.ResponseWriter, r *http.Request) {
	n := s.services.node()
	if n == nil {
		http.Error(w, s.services.Bootstrap.NotMember().Error(), http.StatusServiceUnavailable)
		return
	}
	pass := passOf(r.Context())
	ctx, cancel := context.WithCancel(pass.MarkLongLived(r.Context()))
	defer cancel()
	// cancelOnStop is not used here, because it adds a goroutine to s.streams, and a stop may already be waiting for
	// that group while HTTP requests still start.
	go func() {
		select {
		case <-s.ending:
			cancel()
		case <-ctx.Done():
		}
	}()
	n.Console.Stream(w, r.WithContext(ctx), console.Viewer{
		Name:       pass.Caller.String(),
		MayOperate: pass.Has(authz.Operator),
		MayAdmin:   pass.Has(authz.Admin),
	})
}

// Members returns the nodes and their health from this node's memory. Call it only after Provide.
func (s *Server) Members() *clusterpb.ListNodesResponse {
	return s.services.withHealth(s.services.node().Members.Nodes(), true /* fromMemory */)
}

// AskAll sends a request to all nodes, and returns the responses and the error messages, both by node ID. Call it only
// after Provide.
func (s *Server) AskAll(
	ctx context.Context, req *clusterpb.NodeStatusRequest,
) (map[uint64]*clusterpb.NodeStatusResponse, map[uint64]string) {
	s.services.node().Members.WantAllHealth(0 /* wait */) // an open console shows the healthy nodes too
	responses, failures := make(map[uint64]*clusterpb.NodeStatusResponse), make(map[uint64]string)
	for _, a := range s.services.askAll(ctx, req) {
		if a.err == nil {
			responses[a.record.NodeId] = a.status
		} else {
			failures[a.record.NodeId] = status.Convert(a.err).Message()
		}
	}
	return responses, failures
}
