package cli

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/node"
	"github.com/cairndb/cairn/node/membership"
)

const (
	// DefaultAddress is the default of --listen and --host. It is reachable only from this machine, so a node of a real
	// cluster needs --listen.
	DefaultAddress = "127.0.0.1:" + membership.DefaultPort
	// HostEnv and CertsEnv are the variables that change the defaults of --host and --certs.
	HostEnv  = "CAIRN_HOST"
	CertsEnv = "CAIRN_CERTS"
	// UsualStore is the conventional store directory. If a secure node runs there, it becomes the default of --host.
	UsualStore = "/var/lib/cairn"
)

// Host is the --host flag of commands that connect to a node.
type Host struct {
	Address     string        // HOST:PORT, or the directory of a store
	certs       string        // directory of the certificates; if empty, TLS is not used
	connectWait time.Duration // how long to wait until the node accepts connections
	notice      *waitNotice   // nil: print no notices about slow calls
}

// defaultConnectWait is how long a command waits until a node that was just started accepts connections.
const defaultConnectWait = 2 * time.Second

func defaultHost(e Env) *Host {
	h := &Host{Address: cmp.Or(e.Getenv(HostEnv), DefaultAddress), certs: e.Getenv(CertsEnv)}
	if hasLocalNode() && e.Getenv(HostEnv) == "" {
		h.Address = UsualStore
	}
	return h
}

// hasLocalNode reports whether this Unix user can see the admin socket in UsualStore.
func hasLocalNode() bool { return hasAdminSocket(UsualStore) }

func hasAdminSocket(store string) bool {
	_, err := os.Stat(filepath.Join(store, node.AdminSocket))
	return err == nil
}

// LocalAdminHint returns a suffix for an error message that tells the user how to connect as admin. It returns "" if no
// secure node runs on this machine, or if the user already connects through a store.
func (h *Host) LocalAdminHint() string {
	if h.IsStore() || !hasLocalNode() {
		return ""
	}
	return "; to be admin on this machine, give --host " + UsualStore
}

// WithAddress returns a Host for another node, with the same certificates.
func (h *Host) WithAddress(address string) *Host {
	return &Host{Address: address, certs: h.certs}
}

// IsStore reports whether --host is the path of a store directory. A single word could also be a host name whose port
// was forgotten, so it counts as a store only if that directory contains an admin socket.
func (h *Host) IsStore() bool {
	switch {
	case strings.HasPrefix(h.Address, "/") || strings.HasPrefix(h.Address, "."):
		return true
	case h.Address == "" || strings.Contains(h.Address, ":"):
		return false
	}
	return strings.Contains(h.Address, "/") || hasAdminSocket(h.Address)
}

// Dial connects to the node. If the node is unreachable, the first call reports it.
func (h *Host) Dial() (*grpc.ClientConn, error) {
	if err := membership.CheckAddress(h.Address); err != nil && !h.IsStore() {
		return nil, UsageErrorf("--host: %w: give the HOST:PORT of a node, or the path of its store, such as ./store",
			err)
	}
	opts := []grpc.DialOption{grpc.WithUnaryInterceptor(markNoResponse)}
	if h.notice != nil {
		h.notice.address = h.Address
		opts = []grpc.DialOption{
			grpc.WithChainUnaryInterceptor(h.notice.unary, markNoResponse),
			grpc.WithStreamInterceptor(h.notice.stream),
		}
	}
	opts = append(opts, grpc.WithDefaultCallOptions(dial.NoReplay)) // --host may be a proxy
	connect := membership.DialWith
	if h.IsStore() {
		connect = node.DialAdmin
	} else if h.certs != "" {
		creds, err := client.LoadCredentials(h.certs)
		if err != nil {
			return nil, UsageErrorf("--certs: %w", err)
		}
		opts = append(opts, grpc.WithTransportCredentials(creds))
	}
	conn, err := connect(h.Address, append(opts, grpc.WithConnectParams(connectParams()))...)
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
func (h *Host) awaitConnection(conn *grpc.ClientConn) {
	ctx, cancel := context.WithTimeout(context.Background(), h.connectWait)
	defer cancel()
	for state := conn.GetState(); state != connectivity.Ready; state = conn.GetState() {
		conn.Connect()
		if !conn.WaitForStateChange(ctx, state) {
			return
		}
	}
}

// Explain converts the error of a call to a message with the cause and the next step.
func (h *Host) Explain(what string, err error) error {
	s := status.Convert(err)
	if errors.Is(err, membership.ErrGRPCNotInitialised) {
		return fmt.Errorf(
			"%s: the node at %s does not belong to a cluster yet: "+
				"run cairn init --host %[2]s, or restart it with --join",
			what, h.Address)
	}
	var unreachable *NoResponseError
	responded := !errors.As(err, &unreachable)
	if h.notice != nil && (s.Code() == codes.DeadlineExceeded || s.Code() == codes.Unavailable && responded) {
		h.printCause()
	}
	switch s.Code() {
	case codes.Unavailable:
		if responded {
			return fmt.Errorf(
				"%s: the node at %s cannot serve the request now: %s: try again, or try another node with --host",
				what, h.Address, s.Message())
		}
		if h.IsStore() {
			return fmt.Errorf(
				"%s: cannot connect to %s: "+
					"check that a secure node runs on this store, and run the command as its user or as root",
				what, filepath.Join(h.Address, node.AdminSocket))
		}
		if problem := h.HandshakeProblem(); problem != "" {
			return fmt.Errorf("%s: the node at %s %s", what, h.Address, problem)
		}
		return fmt.Errorf(
			"%s: cannot reach the node at %s: %s: check --host, and that the node is running, or ask another node",
			what, h.Address,
			status.Convert(membership.ExplainUnreachable(context.Background(), h.Address, unreachable.error)).Message())
	case codes.DeadlineExceeded:
		return fmt.Errorf("%s: the request to the node at %s timed out: try again, or try another node with --host",
			what, h.Address)
	case codes.PermissionDenied:
		return fmt.Errorf("%s: %s%s", what, s.Message(), h.LocalAdminHint())
	case codes.Unimplemented:
		return fmt.Errorf(
			"%s: the server at %s does not support this request: check that --host is a Cairn node, and its version",
			what, h.Address)
	}
	return fmt.Errorf("%s: %s", what, s.Message())
}

// HandshakeProblem returns why the node accepts a connection but completes no handshake, or "". gRPC only reports a
// closed connection, so HandshakeProblem connects once more.
func (h *Host) HandshakeProblem() string {
	cfg := &tls.Config{InsecureSkipVerify: true} // safe, because the probe sends no data
	if h.certs != "" {
		var err error
		if cfg, err = client.LoadTLS(h.certs); err != nil {
			return ""
		}
	}
	cfg.NextProtos = []string{"h2"}
	conn, err := tls.DialWithDialer(&net.Dialer{Timeout: defaultConnectWait}, "tcp", h.Address, cfg)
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
			h.certs, op.Err, h.LocalAdminHint())
	case errors.Is(err, io.EOF), errors.Is(err, syscall.ECONNRESET):
		return "does not accept TLS: omit --certs, and unset $" + CertsEnv
	}
	return ""
}

// PrintedNotice reports whether a call has printed a notice. h must come from AddHostFlags.
func (h *Host) PrintedNotice() bool { return h.notice.printed() }

// printCause prints the cause after the node has rejected a call.
func (h *Host) printCause() {
	conn, err := h.WithAddress(h.Address).Dial()
	if err != nil {
		return
	}
	defer func() { _ = conn.Close() }()
	h.notice.notify(context.Background(), conn)
}

// HTTPTransport returns the address and the credentials for HTTP requests to the node.
func (h *Host) HTTPTransport() (*url.URL, *http.Transport, error) {
	switch {
	case h.IsStore():
		return &url.URL{Scheme: "http", Host: "localhost"}, &http.Transport{
			DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
				return node.DialAdminSocket(ctx, h.Address)
			},
		}, nil
	case h.certs != "":
		cfg, err := client.LoadTLS(h.certs)
		return &url.URL{Scheme: "https", Host: h.Address}, &http.Transport{TLSClientConfig: cfg}, err
	}
	return &url.URL{Scheme: "http", Host: h.Address}, &http.Transport{}, nil
}
