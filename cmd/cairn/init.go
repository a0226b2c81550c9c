package main

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// initTimeout is the timeout of cairn init. The node contacts the addresses listed in --join, some of which may not
// respond.
const initTimeout = time.Minute

func newInit(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "init",
		Short: "Create a cluster",
		Long: `Create a cluster whose first node is the one at --host. Run this once per cluster: other nodes started
with --join join it automatically. Nodes started with --bootstrap-expect create their cluster themselves.`,
		Example: `  cairn start --store ./n1 --listen 127.0.0.1:7401 &
  cairn init --host 127.0.0.1:7401`,
		Args: cobra.NoArgs,
	}
	host := cli.AddHostFlags(c, e)
	c.RunE = func(c *cobra.Command, _ []string) error {
		ctx, cancel := context.WithTimeout(c.Context(), initTimeout)
		defer cancel()
		conn, err := host.Dial()
		if err != nil {
			return err
		}
		defer func() { _ = conn.Close() }()
		resp, err := clusterpb.NewClusterClient(conn).Init(ctx, &clusterpb.InitRequest{})
		if err != nil {
			return host.Explain("init", err)
		}
		if err := waitServing(ctx, conn); err != nil {
			what := fmt.Sprintf("init: created cluster %x, but the node is not ready yet", resp.ClusterId)
			return host.Explain(what, err)
		}
		_, err = fmt.Fprintf(e.Out, "created cluster %x; its first node is n%d at %s\n",
			resp.ClusterId, resp.NodeId, host.Address)
		return err
	}
	return c
}

// waitServing waits until the node reports that it serves clients.
func waitServing(ctx context.Context, conn *grpc.ClientConn) error {
	ctx, cancel := context.WithCancel(ctx) // ends the stream
	defer cancel()
	stream, err := healthpb.NewHealthClient(conn).Watch(ctx, &healthpb.HealthCheckRequest{})
	if err != nil {
		return err
	}
	for {
		resp, err := stream.Recv()
		if err != nil {
			return err
		}
		if resp.Status == healthpb.HealthCheckResponse_SERVING {
			return nil
		}
	}
}
