package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"net/http"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/node/console"
)

func newConsole(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "console",
		Short: "Open the web console with your credentials",
		Long: `Serve a node's web console to a browser on this machine, and print its address. The console uses the
credentials of this command, and is available until you press Ctrl-C. The address contains a secret: do not
share it.

Every node also serves the console at its own address. On a secure cluster, the browser then needs a client
certificate.`,
		Example: `  cairn console
  cairn console --host db1:7400 --certs alice`,
		Args: cobra.NoArgs,
	}
	host := cli.AddHostFlags(c, e)
	port := c.Flags().Uint16("port", 0,
		"listen on this `PORT` of the loopback interface, for example to forward it with ssh -L (default: "+
			"any free one)")
	c.RunE = func(c *cobra.Command, _ []string) error {
		if err := checkViewerAccess(c.Context(), host); err != nil {
			return err
		}
		target, transport, err := host.HTTPTransport()
		if err != nil {
			return err
		}
		defer transport.CloseIdleConnections()
		l, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", *port))
		if err != nil {
			return fmt.Errorf("console: %w: choose another --port", err)
		}
		secret := rand.Text()
		server := &http.Server{
			Handler:           console.NewProxy(target, transport, secret),
			ReadHeaderTimeout: cli.StatusTimeout,
		}
		defer context.AfterFunc(c.Context(), func() { _ = server.Close() })() // Serve returns the error
		if _, err := fmt.Fprintf(e.Out, "The console of %s is at\n  http://%s/%s/\nPress Ctrl-C to close it.\n",
			host.Address, l.Addr(), secret); err != nil {
			return errors.Join(err, l.Close())
		}
		if err := server.Serve(l); !errors.Is(err, http.ErrServerClosed) {
			return fmt.Errorf("console: %w", err)
		}
		return nil
	}
	return c
}

// checkViewerAccess returns an error unless the node answers, and permits the caller to see the cluster.
func checkViewerAccess(ctx context.Context, h *cli.Host) error {
	conn, err := h.Dial()
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, cli.StatusTimeout)
	defer cancel()
	if _, err := clusterpb.NewClusterClient(conn).Identity(ctx, &clusterpb.IdentityRequest{}); err != nil {
		return h.Explain("console", err)
	}
	return nil
}
