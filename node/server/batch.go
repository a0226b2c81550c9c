package server

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/batchpb"
	"github.com/cairndb/cairn/internal/batch"
)

// batchService serves the streams on which Cairn's client sends concurrent requests. Each request passes
// Server.interceptUnary, like a unary call.
type batchService struct {
	batchpb.UnimplementedBatchServer
	server *batch.Server
}

// Calls serves a stream. It accepts no further request once the server begins to stop.
func (s *batchService) Calls(stream batchpb.Batch_CallsServer) error {
	budget := connOf(stream.Context()).budget
	if budget == nil {
		return status.Error(codes.Unimplemented, "a connection within the process cannot send batches")
	}
	accepting, cancel := context.WithTimeout(budget.backlog.stopping, batch.MaxAge)
	defer cancel()
	return s.server.Serve(accepting, stream, budget.batches)
}
