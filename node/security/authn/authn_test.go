package authn

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/node/sysrecords"
)

const testCluster = 0xc1

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// registry implements Registry.
type registry []*metapb.NodeRecord

func (r *registry) Nodes() []*metapb.NodeRecord { return *r }

func (r *registry) Record(id base.NodeID) *metapb.NodeRecord {
	for _, n := range *r {
		if n.NodeId == uint64(id) {
			return n
		}
	}
	return nil
}

// testNode is the credentials of a node, with their surroundings.
type testNode struct {
	*Credentials
	known   registry
	log     bytes.Buffer
	skew    time.Duration
	removed *metapb.NodeRecord
}

// newNode returns a node with a certificate of ca, or one that is no member if id is 0.
func newNode(t testing.TB, id base.NodeID, ca *pki.Authority, o Options) *testNode {
	n := &testNode{}
	o.Secure = true
	n.Credentials = must(Open(Config{
		Options:  o,
		StoreDir: t.TempDir(),
		Host:     "db",
		New:      true,
		Registry: &n.known,
		Logger:   slog.New(slog.NewTextHandler(&n.log, nil)),
		Identity: func() *metapb.StoreIdentity {
			return &metapb.StoreIdentity{ClusterId: testCluster, NodeId: uint64(id)}
		},
		OnRemoved: func(r *metapb.NodeRecord) { n.removed = r },
		Now:       func() time.Time { return time.Now().Add(n.skew) },
	}))
	if id != 0 {
		n.set(func(v *view) {
			v.state.Trust = &clusterpb.TrustRecord{
				Authorities: []*clusterpb.Authority{{Certificate: ca.Certificate.Raw}},
			}
			v.state.Chain = [][]byte{
				must(ca.Sign(pki.NodeTemplate(testCluster, id, []string{"db"}, time.Now(), time.Hour),
					n.view.Load().key.Public())),
			}
		})
	}
	return n
}

func (n *testNode) set(modify func(*view)) {
	must(0, n.updateView(func(v *view) error { modify(v); return nil }))
}

func (n *testNode) record(state metapb.NodeState) *metapb.NodeRecord {
	key, _ := n.PublicKeys()
	return &metapb.NodeRecord{NodeId: uint64(n.self()), PublicKey: key, State: state}
}

func (n *testNode) openToken(t pki.Token) {
	n.set(func(v *view) {
		v.tokens = []*clusterpb.TokenRecord{
			{Id: t.ID, Secret: t.Secret, ExpiresUnixMicros: time.Now().Add(time.Hour).UnixMicro()},
		}
	})
}

func newCA(number uint32) *pki.Authority {
	return must(pki.NewAuthority(testCluster, number, time.Now()))
}

func issue(ca *pki.Authority, template *x509.Certificate, intermediates ...[]byte) tls.Certificate {
	key := must(pki.NewKey())
	return tls.Certificate{
		Certificate: append([][]byte{must(ca.Sign(template, key.Public()))}, intermediates...),
		PrivateKey:  key,
	}
}

// connect lets n accept a connection on which dial runs. It returns the dialer's end, which stays open until the test
// ends.
func (n *testNode) connect(
	t testing.TB, dial func(net.Conn) error,
) (who caller.Caller, end net.Conn, errAccept, errDial error) {
	l := must(net.Listen("tcp", "127.0.0.1:0"))
	defer l.Close()
	end = must(net.Dial("tcp", l.Addr().String()))
	raw := must(l.Accept())
	t.Cleanup(func() { _, _ = end.Close(), raw.Close() })
	dialed := make(chan error)
	go func() { dialed <- dial(end) }()
	_, who, errAccept = n.AcceptTLS(context.Background(), raw)
	if errAccept != nil {
		_ = raw.Close()
	}
	return who, end, errAccept, <-dialed
}

func (n *testNode) dial(c net.Conn) error {
	_, _, err := n.ToMembers().ClientHandshake(context.Background(), "", c)
	return err
}

func asClient(root *pki.Authority, certificate tls.Certificate) func(net.Conn) error {
	cfg := &tls.Config{ServerName: "db", RootCAs: x509.NewCertPool(), NextProtos: []string{"h2"}}
	cfg.RootCAs.AddCert(root.Certificate)
	cfg.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &certificate, nil }
	return func(c net.Conn) error { return tls.Client(c, cfg).Handshake() }
}

func TestClientCertificates(t *testing.T) {
	ca, foreign, now := newCA(1), newCA(1), time.Now()
	n := newNode(t, 1, ca, Options{})
	user := func(at time.Time) *x509.Certificate { return pki.UserTemplate("app", at, time.Hour) }
	truncated, stolen, revoked := issue(ca, user(now)), issue(ca, user(now)), issue(ca, user(now))
	truncated.Certificate[0] = truncated.Certificate[0][:200]
	stolen.PrivateKey = must(pki.NewKey())
	n.set(func(v *view) {
		v.state.Trust.Revoked = map[string]int64{pki.Serial(must(x509.ParseCertificate(revoked.Certificate[0]))): 0}
	})
	next, early := newCA(2), must(pki.NewAuthority(testCluster, 2, now.Add(8*time.Hour)))
	for _, c := range []struct {
		name        string
		certificate tls.Certificate
		want        string
	}{
		{"valid", issue(ca, user(now)), "user app"},
		{"none", tls.Certificate{}, "anonymous"},
		{"issued by a clock that is ahead", issue(ca, user(now.Add(30*time.Minute))), "user app"},
		{"of the next CA", issue(next, user(now), must(ca.CrossSign(next))), "user app"},
		{"of a CA made by a clock that was ahead", issue(early, user(now), must(ca.CrossSign(early))), "user app"},
		{"expired", issue(ca, user(now.Add(-2*time.Hour))), "expired"},
		{"not valid yet", issue(ca, user(now.Add(3*time.Hour))), "not yet valid"},
		{"of another CA with the same name", issue(foreign, user(now)), "unknown authority"},
		{"truncated", truncated, "failed to parse"},
		{"without its key", stolen, "invalid signature"},
		{"revoked", revoked, "was revoked"},
		{"of a node", n.view.Load().certificate, "incompatible key usage"},
		{"without a name", issue(ca, pki.UserTemplate("", now, time.Hour)), "invalid user name"},
	} {
		for range 2 {
			who, _, err, _ := n.connect(t, asClient(ca, c.certificate))
			if err == nil && who.String() != c.want || err != nil && !strings.Contains(err.Error(), c.want) {
				t.Errorf("certificate %s: got %s, %v; want %q", c.name, who, err, c.want)
			}
		}
	}
	if got := strings.Count(n.log.String(), "refused a connection"); got != 8 {
		t.Errorf("%d refusals in the log, want each of 8 once:\n%s", got, &n.log)
	}
}

func TestConnectionEndsWithItsCertificate(t *testing.T) {
	ca := newCA(1)
	for name, end := range map[string]func(*testNode){
		"expiry":       func(n *testNode) { n.skew = 2 * time.Hour },
		"a removed CA": func(n *testNode) { n.set(func(v *view) { v.state.Trust = nil }) },
	} {
		n := newNode(t, 1, ca, Options{})
		_, conn, err, _ := n.connect(t, asClient(ca, issue(ca, pki.UserTemplate("app", time.Now(), time.Hour))))
		n.closeInvalid()
		if err != nil || len(n.conns.open) != 1 {
			t.Fatalf("before %s: got %v and %d connections, want one", name, err, len(n.conns.open))
		}
		end(n)
		n.closeInvalid()
		if len(n.conns.open)+len(n.conns.count) != 0 {
			t.Fatalf("after %s: the connection is still tracked", name)
		}
		_, _ = io.Copy(io.Discard, conn) // returns only if the node has closed it
	}
}

func TestNodes(t *testing.T) {
	ca := newCA(1)
	n1, n2 := newNode(t, 1, ca, Options{}), newNode(t, 2, ca, Options{})
	want := func(what string, dialer, acceptor *testNode, text string) {
		t.Helper()
		who, _, errAccept, errDial := acceptor.connect(t, func(c net.Conn) error {
			defer c.Close()
			return dialer.dial(c)
		})
		got := who.String()
		if err := errors.Join(errAccept, errDial); err != nil {
			got = err.Error()
		}
		if !strings.Contains(got, text) {
			t.Errorf("%s: got %q, want %q", what, got, text)
		}
	}
	want("unknown node with a certificate", n2, n1, "node 2")
	foreign := newNode(t, 2, newCA(1), Options{})
	want("dialing another cluster", n1, foreign, "not a known node")
	foreign.known = registry{n1.record(0)}
	want("node of another cluster", foreign, n1, "not a known node")
	impostor := newNode(t, 2, ca, Options{})
	impostor.set(func(v *view) {
		v.state.Chain = [][]byte{
			must(ca.Sign(pki.UserTemplate("n2", time.Now(), time.Hour), impostor.view.Load().key.Public())),
		}
	})
	want("user with a node's name", impostor, n1, "incompatible key usage")

	n1.skew, n2.skew = 100*NodeLifetime, -100*NodeLifetime
	want("unknown node with an expired certificate", n2, n1, "not a known node")
	n1.known = registry{n1.record(0), n2.record(0)}
	n2.known = n1.known
	want("known nodes with wrong clocks", n2, n1, "node 2")
	n1.skew = 0
	want("certificate of a stolen CA", newNode(t, 2, ca, Options{}), n1, "but not its key")
	n1.known = registry{n1.record(0), n2.record(metapb.NodeState_NODE_STATE_LEFT)}
	want("dialing a removed node", n1, n2, "n2 was removed")
	want("removed node", n2, n1, "n2 was removed")
	if n2.removed.GetNodeId() != 2 {
		t.Errorf("the removed node has received the record %v, want its own", n2.removed)
	}

	n1.known = n1.known[:1]
	token := pki.NewToken()
	joiner := newNode(t, 0, nil, Options{Token: token.Text()})
	want("unknown token", joiner, n1, "the join token is wrong")
	founder := newNode(t, 1, ca, Options{})
	founder.set(func(v *view) { v.state.Trust = nil })
	if _, _, _, err := founder.connect(t, joiner.dial); err == nil ||
		errors.Is(err, pki.ErrToken) || founder.log.Len() > 0 {
		t.Errorf("at a founder without tokens: got error %v, log %q; want no blame on the token", err, &founder.log)
	}
	n1.openToken(token)
	want("token", joiner, n1, "token "+token.ID)
	want("a member never takes a token holder for a node", n1, joiner, "not a known node")
	n1.known = append(n1.known, &metapb.NodeRecord{NodeId: 9, State: metapb.NodeState_NODE_STATE_LEFT})
	want("token from before a removal", joiner, n1, "the join token is wrong")
	admitted := joiner.record(0)
	admitted.NodeId = 10
	n1.known = append(n1.known, admitted)
	want("node that has replaced another, but lost the response", joiner, n1, "node 10")
}

// Members dial a new node as soon as it is admitted, which is before it has the cluster's CA.
func TestJoiningNodeDoesNotBlameMembers(t *testing.T) {
	ca := newCA(1)
	member, starting, foreign := newNode(t, 1, ca, Options{}), newNode(t,
		2, ca, Options{}), newNode(t, 2, newCA(1), Options{})
	starting.set(func(v *view) { v.state.Trust = nil })
	member.known = registry{starting.record(0), foreign.record(0)}
	if _, _, err, _ := starting.connect(t, member.dial); !errors.Is(err, pki.ErrUnknownPeer) || starting.log.Len() > 0 {
		t.Errorf("node without a CA: got error %v, log %q; want a silent refusal", err, &starting.log)
	}
	if _, _, err, _ := foreign.connect(t, member.dial); !errors.Is(err, pki.ErrUnknownPeer) || foreign.log.Len() == 0 {
		t.Errorf("node with another CA: got error %v, log %q; want a logged refusal", err, &foreign.log)
	}
}

// Of two nodes that join at once, one may dial the other before it has a certificate, and before the other has its
// record.
func TestRefusalOfJoiningNodeDoesNotBlameCA(t *testing.T) {
	ca := newCA(1)
	member, joining := newNode(t, 2, ca, Options{}), newNode(t, 3, ca, Options{})
	joining.set(func(v *view) { v.state.Chain = nil })
	_, _, err, _ := member.connect(t, joining.dial)
	if log := member.log.String(); !errors.Is(err, pki.ErrUnknownPeer) ||
		!strings.Contains(log, "while a node joins") || strings.Contains(log, "x509") {
		t.Errorf("got error %v, log %q; want a refusal that names the join, and no certificate error", err, log)
	}
}

// A fake cluster receives a valid proof. It can neither return that to the joiner, nor relay it to the real cluster.
func TestProofIsBoundToSession(t *testing.T) {
	token := pki.NewToken()
	member, joiner, attacker := newNode(t, 1, newCA(1), Options{}), newNode(t, 0, nil,
		Options{Token: token.Text()}), newNode(t, 0, nil, Options{})
	member.openToken(token)
	near, far := net.Pipe()
	defer near.Close()
	stolen, done := &clusterpb.Greeting{}, make(chan error)
	go func() {
		conn := tls.Server(far, attacker.view.Load().peerConfig())
		err := readMessage(conn, stolen)
		done <- errors.Join(err, writeMessage(conn, &clusterpb.Verdict{
			Accepted: true,
			TokenId:  token.ID,
			Proof:    stolen.Proofs[token.ID],
		}))
	}()
	if err := joiner.dial(near); !errors.Is(err, pki.ErrToken) {
		t.Errorf("joiner at a fake cluster: got %v, want %v", err, pki.ErrToken)
	}
	if err := <-done; err != nil || len(stolen.Proofs[token.ID]) == 0 {
		t.Fatalf("the fake cluster has received %v, %v; want a proof", stolen, err)
	}
	_, _, err, _ := member.connect(t, func(c net.Conn) error {
		return writeMessage(tls.Client(c, attacker.view.Load().peerConfig()), stolen)
	})
	if !errors.Is(err, pki.ErrToken) {
		t.Errorf("relayed proof: got %v, want %v", err, pki.ErrToken)
	}
}

func TestWarnsOfKeyThatAllUsersCanRead(t *testing.T) {
	path := filepath.Join(t.TempDir(), "key")
	must(0, os.WriteFile(path, nil, 0o600))
	for mode, want := range map[os.FileMode]bool{0o640: false, 0o644: true} {
		must(0, os.Chmod(path, mode))
		var log strings.Builder
		logger := slog.New(slog.NewTextHandler(&log, nil))
		c := &Credentials{cfg: Config{Options: Options{KeyFile: path}, Logger: logger, Now: time.Now}}
		c.warnIfCertificateInvalid(files{certificate: &tls.Certificate{Leaf: newCA(1).Certificate}})
		if got := strings.Contains(log.String(), "all users can read"); got != want {
			t.Errorf("mode %04o: got log %q, want a warning: %v", mode, log.String(), want)
		}
	}
}

func TestOwnCertificatesAreReloaded(t *testing.T) {
	dir := t.TempDir()
	o := Options{
		CertFile:     filepath.Join(dir, "crt"),
		KeyFile:      filepath.Join(dir, "key"),
		ClientCAFile: filepath.Join(dir, "ca"),
	}
	write := func(root *pki.Authority) (user tls.Certificate) {
		intermediate, key := newCA(7), must(pki.NewKey())
		link := must(root.CrossSign(intermediate))
		leaf := must(intermediate.Sign(pki.NodeTemplate(0, 0, []string{"db"}, time.Now(), time.Hour), key.Public()))
		must(0, errors.Join(os.WriteFile(o.CertFile, pki.EncodeCertificates(leaf, link), 0o600),
			os.WriteFile(o.KeyFile, must(pki.EncodeKey(key)), 0o600),
			os.WriteFile(o.ClientCAFile, pki.EncodeCertificates(root.Certificate.Raw), 0o600)))
		return issue(intermediate, pki.UserTemplate("app", time.Now(), time.Hour), link)
	}
	first, second := newCA(5), newCA(6)
	firstUser := write(first)
	n := newNode(t, 1, newCA(1), o)
	want := func(what string, root *pki.Authority, user tls.Certificate, ok bool) {
		t.Helper()
		n.reloadFiles()
		if who, _, errAccept, errDial := n.connect(t,
			asClient(root, user)); (errAccept == nil && errDial == nil && who.Name == "app") != ok {
			t.Errorf("%s: got %s, %v, %v; want success: %v", what, who, errAccept, errDial, ok)
		}
	}
	want("first files", first, firstUser, true)
	outsider := newNode(t, 2, first, Options{})
	outsider.known = registry{n.record(0)}
	if _, _, err, _ := n.connect(t, outsider.dial); err == nil {
		t.Error("the CA of --client-ca vouches for a node")
	}
	must(0, os.Truncate(o.ClientCAFile, 100))
	want("truncated file", first, firstUser, true)
	secondUser := write(second)
	want("second files", second, secondUser, true)
	want("user of the first CA", second, firstUser, false)
}

func TestHandshakeSlots(t *testing.T) {
	s := newSlots()
	ended, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()
	var held []func()
	fill := func(host string) {
		for range maxHostHandshakes {
			share, release, err := s.acquire(t.Context(), host)
			must(0, errors.Join(err, share()))
			held = append(held, release)
		}
		if _, _, err := s.acquire(ended, host); !errors.Is(err, errBusy) {
			t.Fatalf("one more handshake of host %s: got %v, want %v", host, err, errBusy)
		}
	}
	for host := range maxHandshakes / maxHostHandshakes {
		fill(strconv.Itoa(host))
	}
	waiting, giveUp := context.WithCancel(t.Context())
	share, release, err := s.acquire(waiting, "client")
	must(0, err)
	giveUp()
	if err := share(); !errors.Is(err, errBusy) {
		t.Errorf("client during a flood: got %v, want %v", err, errBusy)
	}
	held = append(held, release)
	for _, release := range held {
		release()
	}
	if len(s.all)+len(s.hosts) != 0 {
		t.Errorf("%d slots and %d hosts are left, want none", len(s.all), len(s.hosts))
	}
}

// remoteConn is a connection from an address.
type remoteConn struct {
	net.Conn
	address string
}

func (c remoteConn) RemoteAddr() net.Addr {
	return net.TCPAddrFromAddrPort(netip.MustParseAddrPort(c.address))
}

func TestStalledHandshakeHoldsNoSharedSlot(t *testing.T) {
	n := newNode(t, 1, newCA(1), Options{})
	near, far := net.Pipe()
	var wg sync.WaitGroup
	wg.Go(func() {
		_, _, _ = n.AcceptTLS(t.Context(), remoteConn{near, "[2001:db8::1]:1"})
		_ = near.Close()
	})
	_, _ = far.Write([]byte{0x16}) // returns when the handshake has read it
	if len(n.slots.all) != 0 {
		t.Error("the first byte of a handshake has taken a shared slot")
	}
	_ = far.Close()
	wg.Wait()
	n.conns.nodeHosts = map[string]bool{"2001:db8::3": true}
	for address, want := range map[string]string{
		"[2001:db8::1]:1": "2001:db8::",
		"[2001:db8::2]:1": "2001:db8::",
		"[2001:db8::3]:1": "2001:db8::3",
	} {
		if got, _ := n.Origin(remoteConn{address: address}); got != want {
			t.Errorf("%s is counted as %s, want %s", address, got, want)
		}
	}
}

// Anonymous clients cannot use up the file descriptors that users need, and all clients together cannot use up those
// that nodes and the store need.
func TestConnectionsLeaveFiles(t *testing.T) {
	ca := newCA(1)
	n, peer := newNode(t, 1, ca, Options{}), newNode(t, 2, ca, Options{})
	n.conns.maxFiles, n.known = 80, registry{peer.record(0)}
	open := func(host int, id identity) (accepted int) {
		for port := range n.conns.maxFiles {
			if n.track(remoteConn{address: fmt.Sprintf("192.0.2.%d:%d", host, port)}, id) == nil {
				accepted++
			}
		}
		return accepted
	}
	user := func(name string) identity {
		leaf := must(x509.ParseCertificate(issue(ca, pki.UserTemplate(name, time.Now(), time.Hour)).Certificate[0]))
		return must(userOf(tls.ConnectionState{VerifiedChains: [][]*x509.Certificate{{leaf, ca.Certificate}}}))
	}
	got := []int{
		open(1, identity{}), open(2, identity{}), open(3, identity{}),
		open(4, user("a")), open(5, user("b")), open(6, user("c")),
		open(7, identity{Caller: caller.Caller{Kind: caller.Node, Node: 2, Key: string(n.known[0].PublicKey)}}),
	}
	if want := []int{10, 10, 0, 10, 10, 0, 80}; !slices.Equal(got, want) {
		t.Errorf("three hosts, three users and a node have opened %v connections, want %v", got, want)
	}
	for raw := range n.conns.open {
		n.forget(raw)
	}
	if len(n.conns.count) > 0 {
		t.Errorf("without connections, the counts are %v", n.conns.count)
	}
}

func TestNodeWithoutRecordEndsWithItsCA(t *testing.T) {
	ca := newCA(1)
	n, member, forged := newNode(t, 1, ca, Options{}), newNode(t, 2, ca, Options{}), newNode(t, 99, ca, Options{})
	for _, peer := range []*testNode{member, forged} {
		_, _, errAccept, errDial := n.connect(t, peer.dial)
		must(0, errors.Join(errAccept, errDial))
	}
	n.closeInvalid()
	if len(n.conns.open) != 2 {
		t.Fatalf("got %d connections of nodes whose records are not known yet, want 2", len(n.conns.open))
	}
	n.known = registry{member.record(0)}
	n.set(func(v *view) { v.state.Trust.Authorities[0].Certificate = newCA(2).Certificate.Raw })
	n.closeInvalid()
	if n.conns.count["node 2"] != 1 || n.conns.count["node 99"] != 0 {
		t.Errorf("after a new CA: got the connections %v, want only that of node 2", n.conns.count)
	}
}

func TestRecordsInSysDecide(t *testing.T) {
	ca, c := newCA(1), routertest.New(t, 1, func(*routertest.Node) {})
	n, member, forged := newNode(t, 1, ca, Options{}), newNode(t, 2, ca, Options{}), newNode(t, 99, ca, Options{})
	must(c.Nodes[1].Put(c.Context(), base.KeyspaceSys, string(sysrecords.NodeKey(2)),
		string(routertest.Encode(member.record(0)))))
	a := NewAuthority(n.Credentials, c.Nodes[1].Router, 0)
	defer a.Stop()
	must(0, a.createFirstCA(c.Context()))
	for _, want := range []struct {
		id    uint64
		owner *testNode
		ok    bool
	}{{1, n, true}, {2, member, true}, {99, forged, false}, {2, forged, false}, {1, forged, false}} {
		_, err := a.Sign(c.Context(), &clusterpb.SignRequest{
			NodeId:    want.id,
			PublicKey: want.owner.record(0).PublicKey,
			TtlMicros: 1e6,
		})
		if (err == nil) != want.ok {
			t.Errorf("signing the key of %s for node %d: got %v, want success: %v",
				want.owner.self(), want.id, err, want.ok)
		}
	}
	for _, peer := range []*testNode{member, forged} {
		_, _, errAccept, errDial := n.connect(t, peer.dial)
		must(0, errors.Join(errAccept, errDial))
	}
	n.skew = recordWait
	must(0, n.closeUnrecorded(c.Context(), a.cluster))
	n.closeInvalid()
	if n.conns.count["node 2"] != 1 || n.conns.count["node 99"] != 0 {
		t.Errorf("got the connections %v, want only that of node 2", n.conns.count)
	}
}

// FuzzHandshake sends arbitrary bytes instead of a TLS handshake, or after one instead of a greeting or a verdict. None
// may authenticate the sender.
func FuzzHandshake(f *testing.F) {
	token := pki.NewToken()
	n, joiner, stranger := newNode(f, 1, newCA(1), Options{}), newNode(f, 0, nil,
		Options{Token: token.Text()}), newNode(f, 0, nil, Options{})
	n.openToken(token)
	for stage, m := range []proto.Message{
		&clusterpb.Greeting{Proofs: map[string][]byte{token.ID: make([]byte, 32)}},
		&clusterpb.Verdict{Accepted: true, TokenId: token.ID, Removed: &metapb.NodeRecord{NodeId: 1}},
	} {
		var b bytes.Buffer
		must(0, writeMessage(&b, m))
		f.Add(uint8(stage), b.Bytes())
	}
	f.Add(uint8(0), []byte{0xff, 0xff})
	near, far := net.Pipe()
	go func() { _ = stranger.dial(near) }()
	hello := make([]byte, 4096)
	f.Add(uint8(2), hello[:must(far.Read(hello))])
	_ = far.Close()

	f.Fuzz(func(t *testing.T, stage uint8, data []byte) {
		near, far := net.Pipe()
		defer near.Close()
		go func() {
			defer far.Close()
			conn := far
			switch cfg := stranger.view.Load().peerConfig(); stage % 3 {
			case 0:
				conn = tls.Client(far, cfg)
			case 1:
				conn = tls.Server(far, cfg)
			}
			go func() { _, _ = io.Copy(io.Discard, conn) }()
			_, _ = conn.Write(data)
		}()
		if stage%3 == 1 {
			if err := joiner.dial(near); err == nil || joiner.removed != nil {
				t.Fatalf("the joiner has believed a stranger: %v, %v", err, joiner.removed)
			}
		} else if _, who, err := n.AcceptTLS(t.Context(), near); err == nil {
			t.Fatalf("accepted %s", who)
		}
	})
}
