package authn

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/security/pki"
)

// A connection between nodes is TLS 1.3 with a certificate on each side. The dialer then sends a Greeting and the
// acceptor a Verdict, and gRPC follows. Each side accepts the other if it is a member, or if it proves in its message
// that it knows a join token.

// peerProtocol selects this protocol by ALPN, and labels the keying material of the proofs.
const peerProtocol = "cairn-peer/1"

var errNoTokensYet = errors.New("this node has not read the cluster's tokens yet")

// peerConfig returns the configuration for both ends. Package tls verifies that the peer owns the key of its
// certificate; identify does the rest.
func (v *view) peerConfig() *tls.Config {
	return &tls.Config{
		Certificates:           []tls.Certificate{v.peerCertificate()},
		NextProtos:             []string{peerProtocol},
		MinVersion:             tls.VersionTLS13,
		ClientAuth:             tls.RequireAnyClientCert,
		InsecureSkipVerify:     true,
		SessionTicketsDisabled: true,
	}
}

// peerCertificate returns the node's certificate with all known links between the cluster's CAs, so that a peer which
// has missed rotations can verify it. Clients get no link to a former CA, because they must replace that CA.
func (v *view) peerCertificate() tls.Certificate {
	links := slices.Clone(v.state.Trust.GetFormerLinks())
	for _, a := range v.state.Trust.GetAuthorities() {
		links = append(links, a.CrossSigned)
	}
	c := v.certificate
	links = slices.DeleteFunc(links, func(link []byte) bool {
		return len(link) == 0 || slices.ContainsFunc(c.Certificate, func(der []byte) bool {
			return bytes.Equal(der, link)
		})
	})
	c.Certificate = slices.Concat(c.Certificate, links)
	return c
}

// identify returns the node that owns a chain's key. The node may have been removed.
func (c *Credentials) identify(chain []*x509.Certificate) (identity, error) {
	key := chain[0].RawSubjectPublicKeyInfo
	id := identity{Caller: caller.Caller{Kind: caller.Node, Key: string(key)}, presented: chain}
	if r := c.nodeWithKey(key); r != nil {
		id.Node = base.NodeID(r.NodeId)
		return id, nil
	}
	var err error
	id.Node, err = pki.VerifyNode(chain, c.view.Load().authorities,
		c.cfg.Identity().ClusterId, c.cfg.Now())
	if err != nil {
		if isSelfSigned(chain[0]) {
			err = errors.New("its certificate is self-signed, which is normal for a moment while a node joins")
		}
		return identity{}, fmt.Errorf("%w: %w", pki.ErrUnknownPeer, err)
	}
	if known := c.cfg.Registry.Record(id.Node).GetPublicKey(); len(known) > 0 && !bytes.Equal(known, key) {
		return identity{}, fmt.Errorf("the peer has a certificate for %s, but not its key: the CA may be stolen",
			id.Node)
	}
	return id, nil
}

// isSelfSigned reports whether a certificate is that of a node whose cluster has not signed one (pki.SelfSigned).
func isSelfSigned(c *x509.Certificate) bool { return bytes.Equal(c.RawIssuer, c.RawSubject) }

// nodeWithKey returns the record of the node that has this public key, or nil.
func (c *Credentials) nodeWithKey(key []byte) *metapb.NodeRecord {
	for _, r := range c.cfg.Registry.Nodes() {
		if bytes.Equal(r.PublicKey, key) {
			return r
		}
	}
	return nil
}

// tokens returns the cluster's valid join tokens, or this node's own token until it is a member.
//
// The removal of any node ends (invalidates) all existing tokens. If includeEnded is set, such tokens are returned too.
// They admit no new node, but a node that has joined with --replace-lost and missed the response still needs its token
// to verify the cluster.
func (c *Credentials) tokens(includeEnded bool) (valid []pki.Token) {
	if c.self() == 0 {
		return []pki.Token{c.token}
	}
	v := c.view.Load()
	var removed uint32
	if !includeEnded {
		known := removedNodes(c.cfg.Registry.Nodes())
		assert.Debug(known >= v.lostRemovals, "the registry has forgotten the removal of a node")
		removed = known - v.lostRemovals
	}
	for _, t := range v.tokens {
		if isOpen(t, removed, c.cfg.Now()) {
			valid = append(valid, pki.Token{ID: t.Id, Secret: t.Secret})
		}
	}
	return valid
}

// answerGreeting is the acceptor's part of the protocol.
func (c *Credentials) answerGreeting(conn *tls.Conn) (identity, error) {
	state := conn.ConnectionState()
	session, err := state.ExportKeyingMaterial(peerProtocol, nil, 32)
	if err != nil {
		return identity{}, err
	}
	// A member sends no greeting to a node that it does not know, so its certificate is the only evidence of its call.
	if c.self() == 0 && !isSelfSigned(state.PeerCertificates[0]) {
		c.cfg.OnMemberCall(hostOf(conn))
	}
	greeting, verdict := &clusterpb.Greeting{}, &clusterpb.Verdict{}
	if err := readMessage(conn, greeting); err != nil {
		return identity{}, err
	}
	id, err := c.identify(state.PeerCertificates)
	isMember := err == nil && c.checkIdentity(id) == nil
	for _, t := range c.tokens(isMember /* includeEnded */) {
		if t.Verify(pki.Dialer, session, greeting.Proofs[t.ID]) {
			verdict.TokenId, verdict.Proof = t.ID, t.Prove(pki.Acceptor, session)
		}
	}
	switch {
	case err == nil:
		if r := c.cfg.Registry.Record(id.Node); liveness.IsFinal(r.GetState()) {
			verdict.Removed = r
		}
		err = c.checkIdentity(id)
	case verdict.Proof != nil:
		id, err = joinerIdentity(verdict.TokenId, state), nil
	case len(greeting.Proofs) > 0 && c.self() != 0 && c.view.Load().state.Trust == nil:
		return id, errNoTokensYet // without a verdict, because the token may be valid
	case len(greeting.Proofs) > 0:
		err = pki.ErrToken
	}
	verdict.Accepted = err == nil
	assert.Debug(!verdict.Accepted || id.Kind == caller.Node || id.Kind == caller.Joiner && verdict.Proof != nil,
		"a peer is accepted that is no member, and has proved no token")
	return id, errors.Join(err, writeMessage(conn, verdict))
}

// greet is the dialer's part of the protocol. It accepts a member, and a peer that knows one of the tokens.
func (c *Credentials) greet(conn *tls.Conn, tokens []pki.Token) (identity, error) {
	state := conn.ConnectionState()
	if state.NegotiatedProtocol != peerProtocol {
		return identity{}, errors.New("the peer is not a Cairn node")
	}
	id, identifyErr := c.identify(state.PeerCertificates)
	if identifyErr != nil && len(tokens) == 0 {
		return id, identifyErr
	}
	if err := c.checkIdentity(id); err != nil {
		return id, err
	}
	session, err := state.ExportKeyingMaterial(peerProtocol, nil, 32)
	if err != nil {
		return id, err
	}
	greeting, verdict := &clusterpb.Greeting{Proofs: make(map[string][]byte)}, &clusterpb.Verdict{}
	for _, t := range tokens {
		greeting.Proofs[t.ID] = t.Prove(pki.Dialer, session)
	}
	if err := writeMessage(conn, greeting); err != nil {
		return id, err
	}
	if err := readMessage(conn, verdict); err != nil {
		return id, err
	}
	if identifyErr != nil {
		for _, t := range tokens {
			if verdict.Accepted && t.ID == verdict.TokenId && t.Verify(pki.Acceptor, session, verdict.Proof) {
				return joinerIdentity(t.ID, state), nil
			}
		}
		return id, pki.ErrToken
	}
	if verdict.Removed != nil {
		c.cfg.OnRemoved(verdict.Removed)
	}
	if !verdict.Accepted {
		return id, fmt.Errorf("%s does not accept this node as a member", id.Node)
	}
	return id, nil
}

func joinerIdentity(token string, state tls.ConnectionState) identity {
	return identity{
		Caller: caller.Caller{
			Kind: caller.Joiner,
			Name: token,
			Key:  string(state.PeerCertificates[0].RawSubjectPublicKeyInfo),
		},
	}
}

// writeMessage writes a message with a two-byte length prefix.
func writeMessage(w io.Writer, m proto.Message) error {
	b, err := proto.MarshalOptions{}.MarshalAppend(binary.BigEndian.AppendUint16(nil, uint16(proto.Size(m))), m)
	if err == nil {
		_, err = w.Write(b)
	}
	return err
}

// readMessage reads a message, and nothing after it.
func readMessage(r io.Reader, m proto.Message) error {
	var size uint16
	if err := binary.Read(r, binary.BigEndian, &size); err != nil {
		return err
	}
	if size > maxMessageBytes {
		return fmt.Errorf("handshake message of %d bytes exceeds the limit of %d", size, maxMessageBytes)
	}
	b := make([]byte, size)
	if _, err := io.ReadFull(r, b); err != nil {
		return err
	}
	return proto.Unmarshal(b, m)
}

// ToMembers returns gRPC credentials for connections to members of the cluster. Until this node is a member itself,
// they accept any peer that knows this node's join token. Connections are plain while the node is not Secure.
func (c *Credentials) ToMembers() credentials.TransportCredentials {
	return dialer{TransportCredentials: insecure.NewCredentials(), creds: c}
}

// ToJoiners is like ToMembers, but also accepts the holders of the cluster's tokens. A member uses it to ask a joining
// node for its identity.
func (c *Credentials) ToJoiners() credentials.TransportCredentials {
	return dialer{TransportCredentials: insecure.NewCredentials(), creds: c, acceptJoiners: true}
}

// dialer implements the client side of credentials.TransportCredentials.
type dialer struct {
	credentials.TransportCredentials // for plain connections
	creds                            *Credentials
	acceptJoiners                    bool
}

// Info implements credentials.TransportCredentials.
func (d dialer) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: peerProtocol}
}

// Clone implements credentials.TransportCredentials.
func (d dialer) Clone() credentials.TransportCredentials { return d }

// ClientHandshake implements credentials.TransportCredentials.
func (d dialer) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	v := d.creds.view.Load()
	if !v.state.Secure {
		conn, err := d.creds.offerChecksums(ctx, raw)
		if err != nil {
			return nil, nil, err
		}
		return d.TransportCredentials.ClientHandshake(ctx, authority, conn)
	}
	var tokens []pki.Token
	if d.acceptJoiners || d.creds.self() == 0 {
		tokens = d.creds.tokens(true /* includeEnded */)
	}
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	conn := tls.Client(raw, v.peerConfig())
	err := runInterruptible(ctx, raw, func() error {
		if err := conn.Handshake(); err != nil {
			return base.SettingErrorf(
				"TLS handshake: %w (if the cluster is insecure, start this node with {insecure} and without a token)",
				err)
		}
		id, err := d.creds.greet(conn, tokens)
		if err != nil || id.Kind == caller.Joiner { // a connection to a joiner lasts for only one call
			return err
		}
		return d.creds.track(raw, id)
	})
	if err != nil {
		_ = raw.Close() // the error of the handshake is the one to report
		return nil, nil, err
	}
	return conn, credentials.TLSInfo{
		State:          conn.ConnectionState(),
		CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity},
	}, nil
}
