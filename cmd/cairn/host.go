package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/node"
	"github.com/cairndb/cairn/node/membership"
)

const (
	// defaultAddress is the default of --listen and --host. It is reachable only from this machine, so a node of a real
	// cluster needs --listen.
	defaultAddress = "127.0.0.1:" + membership.DefaultPort
	// hostEnv and certsEnv are the variables that change the defaults of --host and --certs.
	hostEnv  = "CAIRN_HOST"
	certsEnv = "CAIRN_CERTS"
	// usualStore is the conventional store directory. If a secure node runs there, it becomes the default of --host.
	usualStore = "/var/lib/cairn"
)

// hostFlag is the --host flag of commands that connect to a node.
type hostFlag struct {
	address     string        // HOST:PORT, or the directory of a store
	certs       string        // directory of the certificates; if empty, TLS is not used
	connectWait time.Duration // how long to wait until the node accepts connections
	notice      *waitNotice   // nil: print no notices about slow calls
}

// defaultConnectWait is how long a command waits until a node that was just started accepts connections.
const defaultConnectWait = 2 * time.Second

// addHostFlags adds --host and --certs to a command, and returns the node that they select.
func addHostFlags(c *cobra.Command, e env) *hostFlag {
	h := defaultHost(e)
	h.connectWait, h.notice = defaultConnectWait, &waitNotice{stderr: e.err}
	c.Flags().StringVar(&h.address, "host", h.address,
		"connect to the node at `HOST:PORT`, or give the store directory of a secure node on this machine "+
			"to connect as admin; $"+hostEnv+" changes the default")
	c.Flags().StringVar(&h.certs, "certs", h.certs,
		"connect with TLS, using the certificates that cairn user add wrote "+
			"to `DIR`; $"+certsEnv+" changes the default")
	completeFlag(c, "host", completer(e, listAddresses))
	return h
}

func defaultHost(e env) *hostFlag {
	h := &hostFlag{address: cmp.Or(e.getenv(hostEnv), defaultAddress), certs: e.getenv(certsEnv)}
	if hasLocalNode() && e.getenv(hostEnv) == "" {
		h.address = usualStore
	}
	return h
}

// hasLocalNode reports whether this Unix user can see the admin socket in usualStore.
func hasLocalNode() bool { return hasAdminSocket(usualStore) }

func hasAdminSocket(store string) bool {
	_, err := os.Stat(filepath.Join(store, node.AdminSocket))
	return err == nil
}

// localAdminHint returns a suffix for an error message that tells the user how to connect as admin. It returns "" if no
// secure node runs on this machine, or if the user already connects through a store.
func (h *hostFlag) localAdminHint() string {
	if h.isStore() || !hasLocalNode() {
		return ""
	}
	return "; to be admin on this machine, give --host " + usualStore
}

// withAddress returns a hostFlag for another node, with the same certificates.
func (h *hostFlag) withAddress(address string) *hostFlag {
	return &hostFlag{address: address, certs: h.certs}
}

// isStore reports whether --host is the path of a store directory. A single word could also be a host name whose port
// was forgotten, so it counts as a store only if that directory contains an admin socket.
func (h *hostFlag) isStore() bool {
	switch {
	case strings.HasPrefix(h.address, "/") || strings.HasPrefix(h.address, "."):
		return true
	case h.address == "" || strings.Contains(h.address, ":"):
		return false
	}
	return strings.Contains(h.address, "/") || hasAdminSocket(h.address)
}

// dial connects to the node. If the node is unreachable, the first call reports it.
func (h *hostFlag) dial() (*grpc.ClientConn, error) {
	if err := membership.CheckAddress(h.address); err != nil && !h.isStore() {
		return nil, usageErrorf("--host: %w: give the HOST:PORT of a node, or the path of its store, such as ./store",
			err)
	}
	opts := []grpc.DialOption{grpc.WithUnaryInterceptor(markNoResponse)}
	if h.notice != nil {
		h.notice.address = h.address
		opts = []grpc.DialOption{
			grpc.WithChainUnaryInterceptor(h.notice.unary, markNoResponse),
			grpc.WithStreamInterceptor(h.notice.stream),
		}
	}
	opts = append(opts, grpc.WithDefaultCallOptions(dial.NoReplay)) // --host may be a proxy
	connect := membership.DialWith
	if h.isStore() {
		connect = node.DialAdmin
	} else if h.certs != "" {
		creds, err := client.LoadCredentials(h.certs)
		if err != nil {
			return nil, usageErrorf("--certs: %w", err)
		}
		opts = append(opts, grpc.WithTransportCredentials(creds))
	}
	conn, err := connect(h.address, append(opts, grpc.WithConnectParams(connectParams()))...)
	if err == nil {
		h.awaitConnection(conn)
	}
	return conn, err
}

// connectParams permits several connection attempts within defaultConnectWait.
func connectParams() grpc.ConnectParams {
	retry := backoff.Config{
		BaseDelay:  50 * time.Millisecond,
		Multiplier: 1.6,
		Jitter:     0.2,
		MaxDelay:   500 * time.Millisecond,
	}
	return grpc.ConnectParams{Backoff: retry, MinConnectTimeout: defaultConnectWait}
}

// awaitConnection waits for up to h.connectWait until the node accepts connections. If it does not, the next call
// reports the cause.
func (h *hostFlag) awaitConnection(conn *grpc.ClientConn) {
	ctx, cancel := context.WithTimeout(context.Background(), h.connectWait)
	defer cancel()
	for state := conn.GetState(); state != connectivity.Ready; state = conn.GetState() {
		conn.Connect()
		if !conn.WaitForStateChange(ctx, state) {
			return
		}
	}
}

// noResponseError wraps an error that the gRPC client has produced because the node did not respond.
type noResponseError struct{ error }

// GRPCStatus lets package status extract the gRPC status.
func (u *noResponseError) GRPCStatus() *status.Status { return status.Convert(u.error) }

// markNoResponse wraps the errors of calls without a response in noResponseError. The status code does not identify
// such calls, because a node also returns Unavailable, for example if a range has no leader. So it looks for metadata,
// which every response has in its header or trailer.
func markNoResponse(
	ctx context.Context,
	method string,
	req, reply any,
	cc *grpc.ClientConn,
	invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	var header, trailer metadata.MD
	err := invoke(ctx, method, req, reply, cc, append(opts, grpc.Header(&header), grpc.Trailer(&trailer))...)
	if err != nil && len(header)+len(trailer) == 0 {
		return &noResponseError{err}
	}
	return err
}

// streamError does the same as markNoResponse for a stream that has ended.
func streamError(s grpc.ClientStream, err error) error {
	if s == nil {
		return &noResponseError{err}
	}
	if header, herr := s.Header(); herr != nil || len(header)+len(s.Trailer()) == 0 {
		return &noResponseError{err}
	}
	return err
}

// explain converts the error of a call to a message with the cause and the next step.
func (h *hostFlag) explain(what string, err error) error {
	s := status.Convert(err)
	if errors.Is(err, membership.ErrGRPCNotInitialised) {
		return fmt.Errorf(
			"%s: the node at %s does not belong to a cluster yet: "+
				"run cairn init --host %[2]s, or restart it with --join",
			what, h.address)
	}
	var unreachable *noResponseError
	responded := !errors.As(err, &unreachable)
	if h.notice != nil && (s.Code() == codes.DeadlineExceeded || s.Code() == codes.Unavailable && responded) {
		h.printCause()
	}
	switch s.Code() {
	case codes.Unavailable:
		if responded {
			return fmt.Errorf(
				"%s: the node at %s cannot serve the request now: %s: try again, or try another node with --host",
				what, h.address, s.Message())
		}
		if h.isStore() {
			return fmt.Errorf(
				"%s: cannot connect to %s: "+
					"check that a secure node runs on this store, and run the command as its user or as root",
				what, filepath.Join(h.address, node.AdminSocket))
		}
		if problem := h.handshakeProblem(); problem != "" {
			return fmt.Errorf("%s: the node at %s %s", what, h.address, problem)
		}
		return fmt.Errorf(
			"%s: cannot reach the node at %s: %s: check --host, and that the node is running, or ask another node",
			what, h.address,
			status.Convert(membership.ExplainUnreachable(context.Background(), h.address, unreachable.error)).Message())
	case codes.DeadlineExceeded:
		return fmt.Errorf("%s: the request to the node at %s timed out: try again, or try another node with --host",
			what, h.address)
	case codes.PermissionDenied:
		return fmt.Errorf("%s: %s%s", what, s.Message(), h.localAdminHint())
	case codes.Unimplemented:
		return fmt.Errorf(
			"%s: the server at %s does not support this request: check that --host is a Cairn node, and its version",
			what, h.address)
	}
	return fmt.Errorf("%s: %s", what, s.Message())
}

// handshakeProblem returns why the node accepts a connection but completes no handshake, or "". gRPC only reports a
// closed connection, so handshakeProblem connects once more.
func (h *hostFlag) handshakeProblem() string {
	cfg := &tls.Config{InsecureSkipVerify: true} // safe, because the probe sends no data
	if h.certs != "" {
		var err error
		if cfg, err = client.LoadTLS(h.certs); err != nil {
			return ""
		}
	}
	cfg.NextProtos = []string{"h2"}
	conn, err := tls.DialWithDialer(&net.Dialer{Timeout: defaultConnectWait}, "tcp", h.address, cfg)
	if err == nil {
		defer conn.Close()
		_ = conn.SetDeadline(time.Now().Add(defaultConnectWait)) // fails only if conn is closed
		// With TLS 1.3, the refusal of a client's certificate arrives after the handshake.
		_, err = conn.Read(make([]byte, 1))
	}
	var unverified *tls.CertificateVerificationError
	var op *net.OpError
	switch {
	case errors.Is(err, context.DeadlineExceeded) && !errors.As(err, &op): // a time-out of the dial is an OpError
		return "accepts connections, but does not respond in time: the process may be overloaded or paused: " +
			"check the machine and the process"
	case h.certs == "" && err == nil:
		return "requires TLS: give --certs DIR, or run the command on the node's machine, " +
			"as root or the node's user, with its store directory as --host"
	case h.certs == "":
	case errors.As(err, &unverified):
		return fmt.Sprintf(
			"cannot be verified with the files in %s: %v: use its advertised address, "+
				"and check that %s holds the cluster's CA, or your own if the node has --cert",
			h.certs, unverified.Err, client.CAFile)
	case errors.As(err, &op) && op.Op == "remote error":
		return fmt.Sprintf("refuses the certificate in %s (%v): get a new one with cairn cert create%s",
			h.certs, op.Err, h.localAdminHint())
	case errors.Is(err, io.EOF), errors.Is(err, syscall.ECONNRESET):
		return "does not accept TLS: omit --certs, and unset $" + certsEnv
	}
	return ""
}

// printedNotice reports whether a call has printed a notice. h must come from addHostFlags.
func (h *hostFlag) printedNotice() bool { return h.notice.printed() }
