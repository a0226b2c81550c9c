package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/node"
	"github.com/cairndb/cairn/node/console"
)

func newConsole(e env) *cobra.Command {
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
	host := addHostFlags(c, e)
	port := c.Flags().Uint16("port", 0,
		"listen on this `PORT` of the loopback interface, for example to forward it with ssh -L (default: "+
			"any free one)")
	c.RunE = func(c *cobra.Command, _ []string) error {
		if err := checkViewerAccess(c.Context(), host); err != nil {
			return err
		}
		target, transport, err := host.httpTransport()
		if err != nil {
			return err
		}
		defer transport.CloseIdleConnections()
		l, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", *port))
		if err != nil {
			return fmt.Errorf("console: %w: choose another --port", err)
		}
		secret := rand.Text()
		server := &http.Server{Handler: console.NewProxy(target, transport, secret), ReadHeaderTimeout: statusTimeout}
		defer context.AfterFunc(c.Context(), func() { _ = server.Close() })() // Serve returns the error
		if _, err := fmt.Fprintf(e.out, "The console of %s is at\n  http://%s/%s/\nPress Ctrl-C to close it.\n",
			host.address, l.Addr(), secret); err != nil {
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
func checkViewerAccess(ctx context.Context, h *hostFlag) error {
	conn, err := h.dial()
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	if _, err := clusterpb.NewClusterClient(conn).Identity(ctx, &clusterpb.IdentityRequest{}); err != nil {
		return h.explain("console", err)
	}
	return nil
}

// httpTransport returns the address and the credentials for HTTP requests to the node.
func (h *hostFlag) httpTransport() (*url.URL, *http.Transport, error) {
	switch {
	case h.isStore():
		return &url.URL{Scheme: "http", Host: "localhost"}, &http.Transport{
			DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
				return node.DialAdminSocket(ctx, h.address)
			},
		}, nil
	case h.certs != "":
		cfg, err := client.LoadTLS(h.certs)
		return &url.URL{Scheme: "https", Host: h.address}, &http.Transport{TLSClientConfig: cfg}, err
	}
	return &url.URL{Scheme: "http", Host: h.address}, &http.Transport{}, nil
}
