package node

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/security/authn"
	"github.com/cairndb/cairn/node/security/pki"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func wantError(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Fatalf("got error %v, want one with %q", err, text)
	}
}

// retry returns the result of a call, which it repeats while that fails, as it may during an election.
func retry[Req, Resp any](
	c *testCluster, call func(context.Context, Req, ...grpc.CallOption) (Resp, error), req Req,
) (resp Resp) {
	c.t.Helper()
	c.eventually(fmt.Sprintf("a response to %T", req), func() (err error) {
		resp, err = call(c.t.Context(), req)
		return err
	})
	return resp
}

func (c *testCluster) dial(i int, creds credentials.TransportCredentials) *grpc.ClientConn {
	c.t.Helper()
	dial := membership.DialerWith(creds)
	if options := c.batchOptions(); options != nil {
		dial = func(address string) (*grpc.ClientConn, error) {
			return membership.DialWith(address, append(options, grpc.WithTransportCredentials(creds))...)
		}
	}
	conn, err := dial(c.cfgs[i].Listen)
	check(c.t, err)
	c.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

func (c *testCluster) admin(i int) *grpc.ClientConn {
	c.t.Helper()
	conn, err := DialAdmin(c.cfgs[i].StoreDir)
	check(c.t, err)
	c.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// user issues a certificate to a user who may read and write.
func (c *testCluster) user(
	admin *grpc.ClientConn, name string, ttl time.Duration,
) (credentials.TransportCredentials, *clusterpb.CertificateRecord) {
	c.t.Helper()
	c.grant(admin, name, "readwrite", "")
	cfg, record := c.certificate(admin, name, ttl)
	return credentials.NewTLS(cfg), record
}

// certificate issues a certificate. A ttl of 0 is the default.
func (c *testCluster) certificate(
	admin *grpc.ClientConn, name string, ttl time.Duration,
) (*tls.Config, *clusterpb.CertificateRecord) {
	c.t.Helper()
	key, err := pki.NewKey()
	check(c.t, err)
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	check(c.t, err)
	resp := retry(c, clusterpb.NewTrustClient(admin).IssueCertificate, &clusterpb.IssueCertificateRequest{
		User:      name,
		PublicKey: public,
		TtlMicros: ttl.Microseconds(),
	})
	cfg := &tls.Config{
		RootCAs:      x509.NewCertPool(),
		Certificates: []tls.Certificate{{Certificate: resp.Chain, PrivateKey: key}},
	}
	cfg.RootCAs.AppendCertsFromPEM(pki.EncodeCertificates(resp.Authorities...))
	return cfg, resp.Record
}

// put writes a key, and returns the certificate of the node if the connection has TLS.
func put(ctx context.Context, conn *grpc.ClientConn, opts ...grpc.CallOption) (*x509.Certificate, error) {
	var p peer.Peer
	_, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: []byte("v")},
		append(opts, grpc.Peer(&p))...)
	if info, ok := p.AuthInfo.(credentials.TLSInfo); ok {
		return info.State.PeerCertificates[0], err
	}
	return nil, err
}

func (c *testCluster) awaitPut(conn *grpc.ClientConn) {
	c.t.Helper()
	c.eventually("a put", func() error { _, err := put(c.t.Context(), conn); return err })
}

// awaitRefusal waits until the node refuses the connection.
func (c *testCluster) awaitRefusal(conn *grpc.ClientConn) {
	c.t.Helper()
	c.eventually("a refused connection", func() error {
		if _, err := put(c.t.Context(), conn); conn.GetState() != connectivity.TransientFailure {
			return fmt.Errorf("put returned %v", err)
		}
		return nil
	})
}

// load writes through every node until stop is called. A broken connection or a refusal fails the test. A node's answer
// that it is unavailable is only counted, because a slow machine can cause an election at any time. seen holds the
// certificate that each node has shown last.
func (c *testCluster) load(
	creds credentials.TransportCredentials,
) (seen []atomic.Pointer[x509.Certificate], stop func()) {
	ctx, cancel := context.WithCancel(c.t.Context())
	var wg sync.WaitGroup
	var done, unavailable atomic.Int64
	seen = make([]atomic.Pointer[x509.Certificate], len(c.nodes))
	for i := range c.nodes {
		conn := c.dial(i, creds)
		c.awaitPut(conn)
		wg.Go(func() {
			for {
				var answer metadata.MD
				// Wait until the connection is ready, as etcd's client does.
				certificate, err := put(ctx, conn, grpc.Trailer(&answer), grpc.WaitForReady(true))
				switch {
				case ctx.Err() != nil:
					return
				case err == nil:
					done.Add(1)
					seen[i].Store(certificate)
				case len(answer) > 0 &&
					slices.Contains([]codes.Code{codes.Unavailable, codes.DeadlineExceeded, codes.ResourceExhausted},
						status.Code(err)):
					unavailable.Add(1)
				default:
					c.t.Errorf("put through node %d: %v", i, err)
					return
				}
			}
		})
	}
	stop = sync.OnceFunc(func() {
		cancel()
		wg.Wait()
		c.t.Logf("%d puts succeeded, and %d found a node unavailable", done.Load(), unavailable.Load())
	})
	c.t.Cleanup(stop)
	return seen, stop
}

// A peer that has missed this node's join needs a valid certificate from it, and `sys` may need that peer for a quorum.
func TestExpiredCertificateIsRenewedWithoutQuorum(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, 3, Config{Security: authn.Options{Token: pki.NewToken().Text(), Lifetime: 4 * time.Second}})
	c.startAll()
	c.awaitVoters()
	admin := c.admin(0)
	app, _ := c.certificate(admin, "app", 0)
	c.eventually("a key of the CA for each node", func() error {
		got, err := clusterpb.NewTrustClient(admin).GetAuthority(t.Context(), &clusterpb.GetAuthorityRequest{})
		if err == nil && len(got.KeyHolders) != 3 {
			err = fmt.Errorf("got the holders %v", got.KeyHolders)
		}
		return err
	})
	retry(c, clusterpb.NewTrustClient(admin).GetAuthority, &clusterpb.GetAuthorityRequest{}) // each node reads `sys`
	for i := range c.nodes {
		c.stop(i)
	}
	expired := time.Now().Add(c.cfgs[0].Security.Lifetime)
	c.start(2)
	c.eventually("a valid certificate after the earlier ones have expired", func() error {
		conn, err := tls.Dial("tcp", c.cfgs[2].Listen, app)
		if err != nil {
			return err
		}
		defer conn.Close()
		if got := conn.ConnectionState().PeerCertificates[0].NotAfter; !got.After(expired) {
			return fmt.Errorf("got one that ends at %s", got)
		}
		return nil
	})
}

func TestCertificatesChangeUnderLoad(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, 3, Config{Security: authn.Options{Token: pki.NewToken().Text(), Lifetime: 4 * time.Second}})
	c.startAll()
	c.awaitVoters()
	admin := c.admin(0)
	ca := clusterpb.NewTrustClient(admin)
	app, _ := c.user(admin, "app", 0)
	seen, stop := c.load(app)
	awaitCertificates := func(what string, ok func(*x509.Certificate) bool) {
		t.Helper()
		c.eventually(what, func() error {
			for i := range seen {
				if got := seen[i].Load(); got == nil || !ok(got) {
					return fmt.Errorf("node %d has not shown one", i)
				}
			}
			return nil
		})
	}

	short, _ := c.user(admin, "short", 2*time.Second)
	expiring := c.dial(1, short)
	expiring.Connect()
	firstExpired := time.Now().Add(c.cfgs[0].Security.Lifetime)
	awaitCertificates("certificates after the first have expired", func(*x509.Certificate) bool {
		return time.Now().After(firstExpired)
	})
	awaitCertificates("renewed certificates", func(got *x509.Certificate) bool {
		return got.NotAfter.After(firstExpired)
	})
	c.awaitRefusal(expiring)

	other, record := c.certificate(admin, "app", 0)
	revoked := c.dial(2, credentials.NewTLS(other))
	c.awaitPut(revoked)
	retry(c, ca.RotateAuthority, &clusterpb.RotateAuthorityRequest{})
	awaitCertificates("certificates of the new CA", func(got *x509.Certificate) bool {
		return !strings.HasSuffix(got.Issuer.CommonName, "CA 1")
	})
	c.awaitPut(revoked)
	c.eventually("a revocation", func() error {
		_, err := ca.RevokeCertificates(t.Context(), &clusterpb.RevokeCertificatesRequest{
			Which: &clusterpb.RevokeCertificatesRequest_Serial{Serial: record.Serial},
		})
		if status.Code(err) == codes.NotFound { // an earlier attempt has worked
			return nil
		}
		return err
	})
	c.awaitRefusal(revoked)
	stop()

	// A node that misses an emergency rotation, and whose certificate expires meanwhile, returns.
	c.eventually("a holder of the CA's key on each node", func() error {
		if holders := retry(c, ca.GetAuthority, &clusterpb.GetAuthorityRequest{}).KeyHolders; len(holders) != 3 {
			return fmt.Errorf("holders are %v", holders)
		}
		return nil
	})
	c.stop(2)
	retry(c, ca.RotateAuthority, &clusterpb.RotateAuthorityRequest{Now: true})
	fresh, _ := c.certificate(admin, "app", 0)
	c.awaitRefusal(c.dial(0, app))
	c.start(2)
	c.awaitReady(2)
	c.awaitPut(c.dial(2, credentials.NewTLS(fresh)))
}

// add starts a node that joins through node 0, and returns its index.
func (c *testCluster) add(change func(*Config)) int {
	c.t.Helper()
	cfg := Config{
		StoreDir: c.t.TempDir(),
		Listen:   freeport.Address(c.t),
		Join:     []string{c.cfgs[0].Listen},
		Version:  base.Release,
	}
	change(&cfg)
	c.cfgs, c.nodes = append(c.cfgs, cfg), append(c.nodes, nil)
	c.start(len(c.nodes) - 1)
	return len(c.nodes) - 1
}

func withToken(token string) func(*Config) { return func(c *Config) { c.Security.Token = token } }

func (c *testCluster) wantFatal(i int, text string) {
	c.t.Helper()
	select {
	case err := <-c.nodes[i].Fatal():
		wantError(c.t, err, text)
		if !IsPermanent(err) {
			c.t.Errorf("error %v is not permanent", err)
		}
	case <-time.After(time.Minute):
		c.t.Fatalf("node %d has not failed after a minute: %v", i, c.nodes[i].joiner.NotMember())
	}
	c.stop(i)
}

func (c *testCluster) wantWaiting(i int, text string) {
	c.t.Helper()
	c.eventually("a refused token", func() error {
		if err := c.nodes[i].joiner.NotMember(); !strings.Contains(err.Error(), text) {
			return err
		}
		return nil
	})
	c.stop(i)
}

func TestJoinByToken(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, 1, Config{Security: authn.Options{Secure: true}})
	// Make the store's path too long for the address of a Unix socket.
	c.cfgs[0].StoreDir = filepath.Join(c.cfgs[0].StoreDir, strings.Repeat("long", 30))
	c.startAll()
	for name, want := range map[string]fs.FileMode{
		".":             0o700,
		"tls":           0o700,
		"tls/state":     0o600,
		AdminSocket:     0o600,
		authn.TokenFile: 0o600,
	} {
		if info, err := os.Stat(filepath.Join(c.cfgs[0].StoreDir, name)); err != nil || info.Mode().Perm() != want {
			t.Errorf("%s: got %v, %v; want mode %o", name, info, err, want)
		}
	}
	ca := clusterpb.NewTrustClient(c.admin(0))
	first, err := os.ReadFile(filepath.Join(c.cfgs[0].StoreDir, authn.TokenFile))
	check(t, err)
	c.awaitReady(c.add(withToken(string(first))))
	c.awaitRefusal(c.dial(1, insecure.NewCredentials()))

	once := retry(c, ca.CreateToken, &clusterpb.CreateTokenRequest{Uses: 1})
	c.awaitReady(c.add(withToken(once.Token)))
	c.awaitVoters()
	c.wantFatal(c.add(withToken(once.Token)), "has no uses left")
	c.wantWaiting(c.add(withToken(pki.Token{ID: once.Record.Id, Secret: pki.NewToken().Secret}.Text())),
		"the join token is wrong")
	expired := retry(c, ca.CreateToken, &clusterpb.CreateTokenRequest{TtlMicros: 1})
	c.wantWaiting(c.add(withToken(expired.Token)), "the join token is wrong")
	for _, listed := range retry(c, ca.ListTokens, &clusterpb.ListTokensRequest{}).Tokens {
		if len(listed.Secret) > 0 || listed.Id == expired.Record.Id {
			t.Errorf("ListTokens returned %v", listed)
		}
	}

	// A lost node is replaced, which ends all tokens. Its store returns, is refused, and learns why.
	stolen := c.dial(0, c.nodes[2].Credentials())
	retry(c, clusterpb.NewClusterClient(stolen).Identity, &clusterpb.IdentityRequest{})
	c.stop(2)
	open := retry(c, ca.CreateToken, &clusterpb.CreateTokenRequest{Uses: 5})
	c.awaitReady(c.add(func(cfg *Config) {
		cfg.Security.Token, cfg.Listen, cfg.ReplaceLost = open.Token, c.cfgs[2].Listen, true
	}))
	c.awaitRefusal(stolen)
	c.wantWaiting(c.add(withToken(open.Token)), "the join token is wrong")
	c.cfgs[2].Listen = freeport.Address(t)
	c.start(2)
	c.wantFatal(2, "was replaced")
}

func TestSecureRunningCluster(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, 3, Config{Security: authn.Options{Insecure: true}})
	c.startAll()
	c.awaitVoters()
	plain := c.dial(0, insecure.NewCredentials())
	wantSecurity := func(conn *grpc.ClientConn, want clusterpb.Security) {
		t.Helper()
		c.eventually("the status "+want.String(), func() error {
			nodes := retry(c, clusterpb.NewClusterClient(conn).Status, &clusterpb.StatusRequest{}).Nodes
			if slices.ContainsFunc(nodes, func(n *clusterpb.NodeEntry) bool {
				return n.Security != want && !liveness.IsFinal(n.Node.State)
			}) {
				return fmt.Errorf("got %v", nodes)
			}
			return nil
		})
	}
	_, stopPlain := c.load(insecure.NewCredentials())
	retry(c, clusterpb.NewTrustClient(plain).InitAuthority, &clusterpb.InitAuthorityRequest{})
	app, _ := c.user(plain, "app", 0)
	_, stopTLS := c.load(app)
	wantSecurity(plain, clusterpb.Security_SECURITY_INSECURE)
	stopPlain()
	stopTLS()
	c.wantFatal(c.add(func(*Config) {}), "only by token")

	for i := range 3 {
		c.stop(i)
		c.awaitPut(c.dial((i+1)%3, app))
		c.cfgs[i].Security.Insecure = false
		c.start(i)
		c.awaitReady(i)
		c.awaitRefusal(c.dial(i, insecure.NewCredentials()))
		c.awaitPut(c.dial(i, app))
	}
	wantSecurity(c.admin(0), clusterpb.Security_SECURITY_TLS)

	// Without its key, the store must not pass for an insecure one.
	c.stop(2)
	check(t, os.RemoveAll(filepath.Join(c.cfgs[2].StoreDir, "tls")))
	n, err := New(c.cfgs[2])
	check(t, err)
	wantError(t, n.Start(t.Context()), "the node's key is missing")
}

func TestSecureByDefaultOutsideLoopback(t *testing.T) {
	t.Parallel()
	const elsewhere = "192.0.2.1:7400" // only advertised: with no other node, nothing connects to it
	start := func(cfg Config) (clusterpb.Security, error) {
		cfg.Listen, cfg.Version = freeport.Address(t), base.Release
		n, err := New(cfg)
		check(t, err)
		if err := n.Start(t.Context()); err != nil {
			return 0, err
		}
		return n.creds.Security(), n.Stop(t.Context())
	}
	store := t.TempDir() // a store that has not joined follows its options
	for _, c := range []struct {
		cfg  Config
		want clusterpb.Security
	}{
		{Config{Advertise: elsewhere}, clusterpb.Security_SECURITY_TLS},
		{Config{}, clusterpb.Security_SECURITY_LOOPBACK},
		{Config{Security: authn.Options{Token: pki.NewToken().Text()}}, clusterpb.Security_SECURITY_TLS},
		{Config{Advertise: elsewhere, Security: authn.Options{Insecure: true}}, clusterpb.Security_SECURITY_INSECURE},
	} {
		c.cfg.StoreDir = store
		if got, err := start(c.cfg); err != nil || got != c.want {
			t.Errorf("advertising %q with %+v: got %v, %v; want %v", c.cfg.Advertise, c.cfg.Security, got, err, c.want)
		}
	}
	_, err := start(Config{StoreDir: store, Advertise: elsewhere, Join: []string{"127.0.0.1:1"}})
	wantError(t, err, "--join needs a join token")

	c := newTestCluster(t, 1, Config{})
	c.startAll()
	c.stop(0)
	_, err = start(Config{StoreDir: c.cfgs[0].StoreDir, Advertise: elsewhere})
	wantError(t, err, "belongs to an insecure cluster")
	ca, err := pki.NewAuthority(1, 1, time.Now())
	check(t, err)
	file := filepath.Join(t.TempDir(), "ca.crt")
	check(t, os.WriteFile(file, pki.EncodeCertificates(ca.Certificate.Raw), 0o600))
	_, err = start(Config{StoreDir: c.cfgs[0].StoreDir, Security: authn.Options{ClientCAFile: file}})
	wantError(t, err, "have no effect")
}

func TestIssuedFilesVerifyOwnCertificate(t *testing.T) {
	t.Parallel()
	ca, err := pki.NewAuthority(1, 1, time.Now())
	check(t, err)
	key, err := pki.NewKey()
	check(t, err)
	private, err := pki.EncodeKey(key)
	check(t, err)
	leaf, err := ca.Sign(pki.NodeTemplate(0, 0, []string{"db"}, time.Now(), time.Hour), key.Public())
	check(t, err)
	write := func(data []byte) string {
		file := filepath.Join(t.TempDir(), "pem")
		check(t, os.WriteFile(file, data, 0o600))
		return file
	}
	c := newSecureNode(t, Config{Security: authn.Options{
		CertFile:     write(pki.EncodeCertificates(leaf)),
		KeyFile:      write(private),
		ClientCAFile: write(pki.EncodeCertificates(ca.Certificate.Raw)),
	}})
	cfg, _ := c.certificate(c.admin(0), "app", 0)
	cfg.ServerName = "db"
	conn, err := (&tls.Dialer{Config: cfg}).DialContext(t.Context(), "tcp", c.cfgs[0].Listen)
	check(t, err)
	_ = conn.Close()
}

// A local admin has no certificate, so cairn recover plan reaches the other survivors through the local node.
func TestSurveyPassesThroughSecondMember(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, 3, Config{Security: authn.Options{Token: pki.NewToken().Text()}})
	c.startAll()
	recovery := clusterpb.NewRecoveryClient(c.admin(0))
	survey := func() (*clusterpb.SurveyResponse, error) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		stream, err := recovery.Survey(ctx, &clusterpb.SurveyRequest{Address: c.cfgs[2].Listen, Via: c.cfgs[1].Listen})
		if err != nil {
			return nil, err
		}
		return stream.Recv()
	}
	c.eventually("the survey of the third node", func() error {
		resp, err := survey()
		if got, want := base.NodeID(resp.GetPart().GetNodeId()), c.nodes[2].disk.Node(); got != want {
			return fmt.Errorf("got %s and error %v, want %s", got, err, want)
		}
		return nil
	})
	c.stop(1)
	if resp, err := survey(); err == nil {
		t.Errorf("survey through a stopped node: got %v, want an error", resp)
	}
}
