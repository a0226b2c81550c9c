package main

import (
	"bytes"
	"context"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// stuckNode does not respond to ListKeyspaces until the client has printed a notice, or the request times out.
type stuckNode struct {
	fakeNode
	printed chan struct{}
}

func (n *stuckNode) ListKeyspaces(
	ctx context.Context, _ *clusterpb.ListKeyspacesRequest,
) (*clusterpb.ListKeyspacesResponse, error) {
	select {
	case <-n.printed:
		return &clusterpb.ListKeyspacesResponse{}, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (n *stuckNode) CreateKeyspace(
	context.Context, *clusterpb.CreateKeyspaceRequest,
) (*clusterpb.CreateKeyspaceResponse, error) {
	return nil, status.Error(codes.Unavailable, "no leader")
}

// signalWriter closes a channel on the first write.
type signalWriter struct {
	mu      sync.Mutex
	buf     bytes.Buffer
	once    sync.Once
	printed chan struct{}
}

func (w *signalWriter) Write(b []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.once.Do(func() { close(w.printed) })
	return w.buf.Write(b)
}

func leaderlessStatus() *clusterpb.StatusResponse {
	s := &clusterpb.StatusResponse{}
	for id := uint64(1); id <= 3; id++ {
		s.Nodes = append(s.Nodes, &clusterpb.NodeEntry{Node: &metapb.NodeRecord{NodeId: id}, Reachable: id == 1})
	}
	for id, name := range []string{"root", "meta", "sys"} {
		s.Ranges = append(s.Ranges, &clusterpb.RangeEntry{
			Keyspace: name, LeaderNode: uint64(id), // meta's leader is the node itself
			Descriptor_: &metapb.RangeDescriptor{
				RangeId:  uint64(id + 1),
				Replicas: []*metapb.Replica{{NodeId: 1}, {NodeId: 2}, {NodeId: 3}},
			},
		})
	}
	return s
}

const leaderlessNotice = "waiting for r1 (root), r3 (sys): no leader; reachable n1, unreachable n2, n3\n"

func TestSlowCallPrintsLeaderlessRanges(t *testing.T) {
	w := &signalWriter{printed: make(chan struct{})}
	address := serveFake(t, &stuckNode{fakeNode{status: leaderlessStatus()}, w.printed}, nil)
	var out bytes.Buffer
	code := run(t.Context(), cli.Env{Out: &out, Err: w, Getenv: func(string) string { return "" }}, []string{
		"keyspace", "ls", "--host", address,
	})
	w.mu.Lock()
	defer w.mu.Unlock()
	if got := w.buf.String(); code != cli.ExitOK || got != leaderlessNotice {
		t.Errorf("got exit code %d, %q; want 0, %q", code, got, leaderlessNotice)
	}
}

func TestUnavailableCallPrintsLeaderlessRanges(t *testing.T) {
	address := serveFake(t, &stuckNode{fakeNode: fakeNode{status: leaderlessStatus()}}, nil)
	_, stderr, code := cairn(t, nil, "keyspace", "create", "x", "--single", "--host", address)
	if code != cli.ExitFailed || !strings.HasPrefix(stderr, leaderlessNotice) ||
		!strings.Contains(stderr, "cairn: keyspace create") {
		t.Errorf("got exit code %d, %q; want %d, %q and the error", code, stderr, cli.ExitFailed, leaderlessNotice)
	}
}
