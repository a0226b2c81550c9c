package server

import (
	"context"
	"net/http"

	"github.com/cairndb/cairn/node/console"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/service"
)

// streamConsole serves the stream of the console until the server stops, or the caller loses a permission.
func (s *Server) streamConsole(w http.ResponseWriter, r *http.Request) {
	n := s.node.Parts()
	if n == nil {
		http.Error(w, s.node.Bootstrap.NotMember().Error(), http.StatusServiceUnavailable)
		return
	}
	pass := service.PassOf(r.Context())
	ctx, cancel := context.WithCancel(pass.MarkLongLived(r.Context()))
	defer cancel()
	// cancelOnStop is not used here, because it adds a goroutine to s.node.Streams, and a stop may already be waiting
	// for that group while HTTP requests still start.
	go func() {
		select {
		case <-s.node.Streams.Ending():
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
