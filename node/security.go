package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/security/authz"
	"github.com/cairndb/cairn/node/server"
)

// exposed reports whether other machines can reach the node.
func (c *Config) exposed() bool {
	addresses := []string{c.Listen, c.Advertise}
	for _, a := range c.ListenKeyspace {
		addresses = append(addresses, a)
	}
	return slices.ContainsFunc(addresses, func(a string) bool { return !membership.IsLoopback(a) })
}

// numJoinPeers returns the number of elements of Join besides this node.
func (c *Config) numJoinPeers() int {
	return len(slices.DeleteFunc(slices.Clone(c.Join), func(a string) bool { return a == c.Advertise }))
}

// checkJoinToken returns an error if a node that is not a member yet lacks the token that it needs to join.
func (c *Config) checkJoinToken() error {
	if c.Security.WantsTLS(c.exposed()) && c.Security.Token == "" && c.numJoinPeers() > 0 {
		return base.Settings{"join"}.Wrap(membership.Refusef(
			"{join} needs a join token: set {token} to the output of cairn token create (for a new cluster, of " +
				"cairn token create --bootstrap), or use {insecure} for a cluster without TLS"))
	}
	return nil
}

// openCredentials opens the node's credentials, and its admin socket if it is secure.
func (n *Node) openCredentials() (err error) {
	cfg, ownRecord := &n.cfg, n.registry.Record(n.disk.Node()) // a restored store has an identity, but no record
	isNew := n.disk.Node() == 0 || len(n.registry.Nodes()) == 0
	if err := cfg.checkJoinToken(); err != nil && n.disk.Node() == 0 {
		return err
	}
	host, _, err := net.SplitHostPort(cfg.Advertise)
	assert.Debug(err == nil, "Validate has accepted an invalid address")
	n.creds, err = authn.Open(authn.Config{
		Options:   cfg.Security,
		StoreDir:  cfg.StoreDir,
		Host:      host,
		Exposed:   cfg.exposed(),
		New:       isNew,
		Identity:  n.disk.Identity,
		Registry:  n.registry,
		OnRemoved: n.onRemoved,
		// The joiner is created later, but before the node accepts connections.
		OnMemberCall:  func(host string) { n.joiner.OnMemberCall(host) },
		Now:           func() time.Time { return time.UnixMicro(n.clock.UnixMicros()) },
		ConfirmedTime: func() time.Time { return time.UnixMicro(n.clock.ConfirmedMicros()) },
		Logger:        cfg.Logger,
	})
	if err != nil {
		return err
	}
	n.registry.OnChange(n.creds.OnNodesChanged)
	if o := cfg.Security; (o.CertFile != "" || o.ClientCAFile != "") && !o.Insecure && !n.creds.Secure() {
		return membership.Refusef(
			"{cert}, {key} and {client-ca} have no effect, because this store belongs to an insecure cluster: " +
				"start the node with {insecure}, and run cairn ca init")
	}
	if n.creds.Security() == clusterpb.Security_SECURITY_INSECURE {
		const remedy = "secure the cluster with cairn ca init, then restart each node without --insecure"
		wasPrivate := ownRecord != nil && membership.IsLoopback(ownRecord.Address) &&
			!membership.IsLoopback(cfg.Advertise)
		if !cfg.Security.Insecure && (wasPrivate || cfg.Security.Secure) {
			return base.Settings{"secure", "advertise", "listen"}.Wrap(membership.Refusef(
				"this store belongs to an insecure cluster: start the node with {insecure}; then %s", remedy))
		}
		cfg.Logger.Warn("insecure: anyone who can reach this node can read and change everything", "remedy", remedy)
	} else if cfg.Security.Secure && !n.creds.Secure() {
		return membership.Refusef(
			"{secure}: this store belongs to an insecure cluster: start the node without it, and run cairn ca init")
	}
	if !n.creds.Secure() {
		return nil
	}
	// Make the store private, because `sys` holds the secrets of the valid join tokens.
	if err := os.Chmod(cfg.StoreDir, 0o700); err != nil {
		cfg.Logger.Warn("cannot make the store directory private", "error", err)
	}
	n.adminListener, err = listenAdmin(cfg.StoreDir)
	return err
}

func (n *Node) dialMembers() membership.Dialer {
	return membership.DialerWith(n.creds.ToMembers(), grpc.WithContextDialer(n.hosts.Dial))
}

// connectionAge returns server.Config.ConnectionAge. Connections without certificates need no limit.
func (n *Node) connectionAge() time.Duration {
	if n.creds.Secure() {
		return min(server.ConnectionAge, n.cfg.Security.Lifetime/2)
	}
	return 0
}

// onRemoved is called when a peer refuses this node because it was removed from the cluster. Learning its own record,
// which shows the removal, makes the node stop.
func (n *Node) onRemoved(own *metapb.NodeRecord) {
	if m := n.member.Load(); m != nil {
		m.members.LearnRecords(own)
	}
}

// Credentials returns gRPC credentials with which this process connects to the cluster as this node, with all rights.
// They use no TLS in an insecure cluster. Start must have succeeded.
func (n *Node) Credentials() credentials.TransportCredentials { return n.creds.ToMembers() }

// AdminSocket is the Unix socket in the store directory of a secure node. Its callers are admins; only the node's user
// and root can connect.
const AdminSocket = "admin.sock"

// listenAdmin opens the admin socket. The caller has locked the store, so an existing socket is left over from a crash.
func listenAdmin(storeDir string) (l net.Listener, err error) {
	path := filepath.Join(storeDir, AdminSocket)
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	err = withSocketPath(storeDir, func(short string) error {
		l, err = net.Listen("unix", short)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("cannot listen on %s: %w", path, err)
	}
	l.(*net.UnixListener).SetUnlinkOnClose(false) // the short path is no longer valid
	if err := os.Chmod(path, 0o600); err != nil {
		return nil, errors.Join(err, l.Close())
	}
	return l, nil
}

// DialAdmin returns a connection to the admin socket of the node that runs on a store directory. It connects with the
// first call.
func DialAdmin(storeDir string, opts ...grpc.DialOption) (*grpc.ClientConn, error) {
	return membership.DialWith("passthrough:///localhost",
		append(opts, grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return DialAdminSocket(ctx, storeDir)
		}))...)
}

// DialAdminSocket connects to the admin socket of a store. The socket serves gRPC and HTTP.
func DialAdminSocket(ctx context.Context, storeDir string) (c net.Conn, err error) {
	err = withSocketPath(storeDir, func(short string) error {
		c, err = (&net.Dialer{}).DialContext(ctx, "unix", short)
		return err
	})
	return c, err
}

// withSocketPath calls use with a path of the admin socket that fits into a socket's address.
func withSocketPath(storeDir string, use func(string) error) error {
	if path := filepath.Join(storeDir, AdminSocket); len(path) <= socketPathBytes {
		return use(path)
	}
	return platform.WithShortPath(storeDir, func(dir string) error { return use(filepath.Join(dir, AdminSocket)) })
}

// tokenMembers implements service.Members. It admits only nodes whose token has a use left.
type tokenMembers struct {
	*membership.Members
	authority *authn.Authority
}

// Join implements service.Members.
func (m tokenMembers) Join(ctx context.Context, req *clusterpb.JoinRequest) (*clusterpb.JoinResponse, error) {
	err := m.authority.Admit(ctx, req.Node)
	if refused := (*base.Refused)(nil); errors.As(err, &refused) {
		if refused.Instead != "" {
			return nil, membership.Refusef("%w", refused)
		}
		return nil, membership.Refusef(
			"%s: start the node with {token} from cairn token create, and without {insecure}", refused.Reason)
	} else if err != nil {
		return nil, err
	}
	return m.Members.Join(ctx, req)
}

// trustService implements clusterpb.TrustServer. An emergency rotation also revokes all login tokens, because the keys
// that sign them are on the same disks as the CA's key, and may have been stolen with it.
type trustService struct {
	*authn.Authority
	users   *authz.Store
	nodeCtx context.Context // ends when the node stops
}

// RotateAuthority implements clusterpb.TrustServer.
func (s trustService) RotateAuthority(
	ctx context.Context, req *clusterpb.RotateAuthorityRequest,
) (*clusterpb.RotateAuthorityResponse, error) {
	resp, err := s.Authority.RotateAuthority(ctx, req)
	// A response comes with an error if the CA was replaced, but the nodes could not be told.
	_, isAmbiguous := errors.AsType[*base.Ambiguous](err)
	if mayHaveRotated := resp != nil || isAmbiguous; !req.Now || !mayHaveRotated {
		return resp, err
	}
	// The rotation may have closed the caller's connection. But the node cannot stop until this call has returned.
	ctx, cancel := context.WithTimeout(s.nodeCtx, revokeTokensTimeout)
	defer cancel()
	return resp, cmp.Or(err, s.users.RevokeAllTokens(ctx))
}
