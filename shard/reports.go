package shard

import (
	"context"
	"maps"
	"slices"
	"sync"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/agentpb"
)

// notices collects the calls of Copy.Notify for a node in another process.
type notices struct {
	ready chan struct{} // capacity 1

	mu      sync.Mutex
	pending map[uint32]struct{}
}

func newNotices() *notices {
	return &notices{ready: make(chan struct{}, 1), pending: make(map[uint32]struct{})}
}

// attach returns c with Notify set.
func (n *notices) attach(c Copy) Copy {
	id := uint32(c.ID)
	c.Notify = func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		n.pending[id] = struct{}{}
		select {
		case n.ready <- struct{}{}:
		default:
		}
	}
	return c
}

func (n *notices) take() []uint32 {
	n.mu.Lock()
	defer n.mu.Unlock()
	defer clear(n.pending)
	return slices.Collect(maps.Keys(n.pending))
}

// Watch implements agentpb.AgentServer.
func (a *agent) Watch(_ *agentpb.WatchRequest, stream grpc.ServerStreamingServer[agentpb.WatchResponse]) error {
	for {
		select {
		case <-a.notices.ready:
		case <-stream.Context().Done():
			return nil
		}
		if err := stream.Send(&agentpb.WatchResponse{Shards: a.notices.take()}); err != nil {
			return err
		}
	}
}

// Latency implements agentpb.AgentServer.
func (a *agent) Latency(ctx context.Context, req *agentpb.LatencyRequest) (*agentpb.LatencyResponse, error) {
	t, ok := a.storage.(Throttler)
	if !ok {
		return a.UnimplementedAgentServer.Latency(ctx, req)
	}
	d, err := t.Latency(ctx)
	return &agentpb.LatencyResponse{Micros: d.Microseconds()}, err
}

// LimitCopying implements agentpb.AgentServer.
func (a *agent) LimitCopying(ctx context.Context, req *agentpb.LimitCopyingRequest) (*agentpb.LimitCopyingResponse, error) {
	t, ok := a.storage.(Throttler)
	if !ok {
		return a.UnimplementedAgentServer.LimitCopying(ctx, req)
	}
	return &agentpb.LimitCopyingResponse{}, t.LimitCopying(ctx, req.BytesPerSecond)
}
