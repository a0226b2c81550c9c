package authn

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/caller"
	"github.com/cairndb/cairn/node/security/pki"
)

var (
	errPlain = errors.New(
		"this node requires TLS: give the client the cluster's certificates, or start a joining node with CAIRN_TOKEN")
	errNoTLS = errors.New("this cluster is insecure and has no certificates: connect without TLS, or run cairn ca init")
)

// AcceptPlain returns an error if the node refuses connections without TLS.
func (c *Credentials) AcceptPlain(raw net.Conn) error {
	if c.acceptsPlain {
		return nil
	}
	c.logRefusal(raw, errPlain)
	return errPlain
}

// AcceptTLS does the handshake of an incoming connection, and returns the verified caller. The connection is closed
// later if its credentials expire or are revoked. AcceptTLS does not close raw when it fails.
func (c *Credentials) AcceptTLS(ctx context.Context, raw net.Conn) (conn *tls.Conn, who caller.Caller, err error) {
	v := c.view.Load()
	defer func() {
		if v.state.Trust == nil && errors.Is(err, pki.ErrUnknownPeer) {
			return // a joining node cannot verify members until it has the CA, and they retry
		}
		// Do not log the expected failures: a load balancer's probe, this node's shutdown, or a join that comes before
		// this node has read the tokens.
		if err != nil && !errors.Is(err, io.EOF) && !errors.Is(err, net.ErrClosed) && err != errNoTokensYet {
			c.logRefusal(raw, err)
		}
	}()
	if v.key == nil {
		return nil, who, errNoTLS
	}
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	host, isNodeHost := c.Origin(raw)
	acquireGlobal, release, err := c.slots.acquire(ctx, host)
	if err != nil {
		return nil, who, err
	}
	defer release()
	conn = tls.Server(raw, &tls.Config{GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if !isNodeHost { // nodes need no global slot, so that a flood of clients cannot partition the cluster
			if err := acquireGlobal(); err != nil {
				return nil, err
			}
		}
		if slices.Contains(hello.SupportedProtos, peerProtocol) {
			return v.peerConfig(), nil
		}
		return v.forClients, nil
	}})
	var id identity
	err = runInterruptible(ctx, raw, func() (err error) {
		if err := conn.Handshake(); err != nil {
			return err
		}
		if state := conn.ConnectionState(); state.NegotiatedProtocol != peerProtocol {
			id, err = userOf(state)
			return err
		}
		id, err = c.answerGreeting(conn)
		return err
	})
	if err == nil {
		err = c.track(raw, id)
	}
	if err != nil {
		return nil, who, err
	}
	id.Address = raw.RemoteAddr().String()
	return conn, id.Caller, nil
}

// runInterruptible runs an exchange on a connection, and interrupts it when ctx ends.
func runInterruptible(ctx context.Context, raw net.Conn, exchange func() error) error {
	stop := context.AfterFunc(ctx, func() { _ = raw.SetDeadline(time.Unix(1, 0)) }) // fails only if raw is closed
	err := exchange()
	if !stop() {
		return fmt.Errorf("TLS handshake: %w", ctx.Err())
	}
	return err
}

// clientsConfig returns the configuration for all callers but nodes.
func (c *Credentials) clientsConfig(v *view, users *x509.CertPool) *tls.Config {
	certificate := v.certificate
	if v.files.certificate != nil {
		certificate = *v.files.certificate
	}
	return &tls.Config{
		Certificates: []tls.Certificate{certificate},
		// HTTP/1.1 is preferred, because browsers and curl offer both protocols and need the HTTP server. gRPC clients
		// offer only h2.
		NextProtos: []string{"http/1.1", "h2"},
		MinVersion: tls.VersionTLS12,
		CipherSuites: []uint16{ // of TLS 1.2: those that HTTP/2 permits
			tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
			tls.TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
			tls.TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
			tls.TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
			tls.TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
			tls.TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
		},
		ClientAuth: tls.VerifyClientCertIfGiven, ClientCAs: users, Time: c.cfg.Now,
		SessionTicketsDisabled: true, // connections are long-lived, and each is verified against the current records
		// Revocation is checked during the handshake, so that a refused client receives a TLS alert.
		VerifyConnection: func(state tls.ConnectionState) error {
			id, err := userOf(state)
			if err != nil {
				return err
			}
			return c.checkIdentity(id)
		},
	}
}

// userOf returns the identity of a client whose certificate, if any, package tls has verified.
func userOf(state tls.ConnectionState) (identity, error) {
	if len(state.VerifiedChains) == 0 {
		return identity{}, nil
	}
	name := state.VerifiedChains[0][0].Subject.CommonName
	return identity{
		Caller: caller.Caller{Kind: caller.User, Name: name},
		chains: state.VerifiedChains,
	}, pki.CheckUser(name)
}

// logRefusal logs a refused connection, once for each host and reason.
func (c *Credentials) logRefusal(raw net.Conn, err error) {
	if op := (*net.OpError)(nil); errors.As(err, &op) && op.Addr != nil {
		err = op.Err // without the port, which differs every time
	}
	reason := err.Error()
	// The original text contains the current time, which would make every refusal look new.
	if invalid := (x509.CertificateInvalidError{}); errors.As(err, &invalid) && invalid.Reason == x509.Expired {
		reason = fmt.Sprintf("the certificate of %.64q is valid only from %s to %s",
			invalid.Cert.Subject.CommonName, invalid.Cert.NotBefore, invalid.Cert.NotAfter)
	}
	if host, reason := hostOf(raw), fmt.Sprintf("%.300s", reason); c.logLimiter.admit(host+reason, c.cfg.Now()) {
		c.cfg.Logger.Warn("refused a connection", "host", host, "reason", reason)
	}
}

func hostOf(c net.Conn) string {
	host, _, _ := net.SplitHostPort(c.RemoteAddr().String()) // empty if it is no TCP connection
	return host
}
