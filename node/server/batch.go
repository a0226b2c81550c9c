package server

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/batchpb"
	"github.com/cairndb/cairn/internal/batch"
	"github.com/cairndb/cairn/internal/memory"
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

// chargeBatched makes a request of a batch hold room while it runs, as it would in a unary call.
func chargeBatched(next grpc.UnaryServerInterceptor) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
		size := sizeOf(req)
		if size <= memory.SmallRequestBytes {
			return next(ctx, req, info, handler)
		}
		in := incoming{budget: connOf(ctx).budget}
		defer in.release()
		err := in.admit(ctx, size)
		if err == nil {
			err = in.run(ctx, size)
		}
		if err != nil {
			return nil, readStatus(err)
		}
		return next(ctx, req, info, handler)
	}
}
