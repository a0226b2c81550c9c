package cairntest

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/node"
	"github.com/cairndb/cairn/node/security/pki"
)

// credentials returns the credentials of the first node. They stay valid while that node is stopped, but not after it
// is removed from the cluster.
func (c *Cluster) credentials() credentials.TransportCredentials { return c.nodes[0].credentials }

// Admin returns a connection to the admin socket of node i (from 0) of a secure cluster. It is closed when the test
// ends.
func (c *Cluster) Admin(i int) *grpc.ClientConn {
	c.t.Helper()
	conn, err := node.DialAdmin(c.nodes[i].cfg.StoreDir)
	c.failOnError("connect to", i, err)
	c.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// TLS returns the configuration of a client of a secure cluster, with a new certificate for the user. It does not grant
// the user a role. If user is empty, the configuration has no certificate.
func (c *Cluster) TLS(user string) *tls.Config {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), stepTimeout)
	defer cancel()
	i := slices.IndexFunc(c.nodes, func(m *member) bool { return m.node != nil })
	if i < 0 {
		c.t.Fatal("cairntest: issue a certificate: no node is running")
	}
	key, err := pki.NewKey()
	c.failOnError("create a key for", i, err)
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	c.failOnError("create a key for", i, err)
	issuer := clusterpb.NewTrustClient(c.Admin(i))
	var resp *clusterpb.IssueCertificateResponse
	c.failOnError("issue a certificate on", i, await(ctx, func(ctx context.Context) (err error) {
		resp, err = issuer.IssueCertificate(ctx, &clusterpb.IssueCertificateRequest{
			User:      cmp.Or(user, "unused"),
			PublicKey: public,
		})
		return err
	}))
	cfg := &tls.Config{RootCAs: x509.NewCertPool()}
	cfg.RootCAs.AppendCertsFromPEM(pki.EncodeCertificates(resp.Authorities...))
	if user != "" {
		cfg.Certificates = []tls.Certificate{{Certificate: resp.Chain, PrivateKey: key}}
	}
	return cfg
}

// createToken returns a token with which a node can join a secure cluster.
func (c *Cluster) createToken() string {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), stepTimeout)
	defer cancel()
	i := slices.IndexFunc(c.nodes, func(m *member) bool { return m.node != nil })
	if i < 0 {
		c.t.Fatal("cairntest: create a token: no node is running")
	}
	resp, err := clusterpb.NewTrustClient(c.Admin(i)).CreateToken(ctx, &clusterpb.CreateTokenRequest{})
	c.failOnError("create a token on", i, err)
	return resp.Token
}
