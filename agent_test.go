package cairn_test

import (
	"context"
	"log/slog"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn"
	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/node/store"
)

// badAgent answers Attach as the test says, and never answers Lend.
type badAgent struct {
	agentpb.UnimplementedAgentServer
	answers chan func(*agentpb.AttachResponse)
}

func (a *badAgent) Attach(ctx context.Context, _ *agentpb.AttachRequest) (*agentpb.AttachResponse, error) {
	resp := &agentpb.AttachResponse{Version: agentwire.Version, Now: uint64(store.Now())}
	select {
	case change := <-a.answers:
		change(resp)
	case <-ctx.Done():
	}
	return resp, nil
}

func (*badAgent) Lend(ctx context.Context, _ *agentpb.LendRequest) (*agentpb.LendResponse, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func (*badAgent) Watch(_ *agentpb.WatchRequest, stream agentpb.Agent_WatchServer) error {
	<-stream.Context().Done()
	return nil
}

// agentWarnings receives the log lines about a detached agent.
type agentWarnings chan string

func (w agentWarnings) Write(line []byte) (int, error) {
	if strings.Contains(string(line), `msg="storage agent is not attached"`) {
		w <- string(line)
	}
	return len(line), nil
}

// The node reports each problem of an agent, although the agent leads nothing, and attaches again.
func TestBadAgent(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	a, server := &badAgent{answers: make(chan func(*agentpb.AttachResponse), 1)}, grpc.NewServer()
	agentpb.RegisterAgentServer(server, a)
	go func() { _ = server.Serve(l) }()
	defer server.Stop()
	warnings := make(agentWarnings, 100)
	n, err := cairn.Start(t.Context(), cairn.Config{
		Store: t.TempDir(), Listen: freeport.Address(t), Logger: slog.New(slog.NewTextHandler(warnings, nil)),
		Shards: []cairn.ShardGroup{{Name: "orders", Endpoint: "127.0.0.1:1", Socket: socket}},
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, step := range []struct {
		answer func(*agentpb.AttachResponse)
		want   string
	}{
		{nil, "no answer within 1s"},
		{func(r *agentpb.AttachResponse) { r.Version = 1 }, "protocol version 1"},
		{func(r *agentpb.AttachResponse) { r.Now = 1 }, "time namespace"},
		{func(*agentpb.AttachResponse) {}, "no answer within"},
	} {
		if step.answer != nil {
			a.answers <- step.answer
		}
		select {
		case got := <-warnings:
			if !strings.Contains(got, step.want) {
				t.Errorf("got %s, want %q", got, step.want)
			}
		case <-time.After(time.Minute):
			t.Fatalf("got no warning, want %q", step.want)
		}
	}
	if err := n.Stop(t.Context()); err != nil {
		t.Error(err)
	}
}
