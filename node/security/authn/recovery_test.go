package authn

import (
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/node/sysrecords"
)

// A restored store has an identity, but is new until it has announced itself. It creates its CA before that.
func TestRestoredStoreKeepsKeyOfItsCA(t *testing.T) {
	c := routertest.New(t, 1, func(*routertest.Node) {})
	cfg := newNode(t, 0, nil, Options{}).cfg
	cfg.StoreDir = t.TempDir()
	cfg.Identity = func() *metapb.StoreIdentity { return &metapb.StoreIdentity{ClusterId: testCluster, NodeId: 1} }
	start := func(o Options, want clusterpb.Security) *Authority {
		t.Helper()
		cfg.Options = o
		a := NewAuthority(must(Open(cfg)), c.Nodes[1].Router, 0)
		t.Cleanup(a.Stop)
		if got := a.creds.Security(); got != want {
			t.Errorf("start with %+v: got %v, want %v", o, got, want)
		}
		return a
	}
	start(Options{}, clusterpb.Security_SECURITY_LOOPBACK)
	must(0, start(Options{Secure: true}, clusterpb.Security_SECURITY_TLS).createFirstCA(c.Context()))
	start(Options{}, clusterpb.Security_SECURITY_TLS)
	start(Options{Insecure: true}, clusterpb.Security_SECURITY_INSECURE)
	a := start(Options{Secure: true}, clusterpb.Security_SECURITY_TLS)
	key, _ := a.creds.PublicKeys()
	if _, err := a.Sign(c.Context(), &clusterpb.SignRequest{NodeId: 1, PublicKey: key, TtlMicros: 1e6}); err != nil {
		t.Errorf("signing with the CA of an earlier start: got %v, want no error", err)
	}
}

// A survivor knows that n8 and n9 were removed. The replica from which `sys` was recovered has missed that, and even
// the join of n9.
func TestRemovalsThatSysHasLostDoNotEndTokens(t *testing.T) {
	const active, left = metapb.NodeState_NODE_STATE_ACTIVE, metapb.NodeState_NODE_STATE_LEFT
	ca, c := newCA(1), routertest.New(t, 1, func(*routertest.Node) {})
	n, removed := newNode(t, 1, ca, Options{}), newNode(t, 8, ca, Options{})
	n.known = registry{removed.record(left), {NodeId: 9, State: left}}
	put := func(key, value []byte) {
		must(c.Nodes[1].Put(c.Context(), base.KeyspaceSys, string(key), string(value)))
	}
	put(sysrecords.NodeKey(8), routertest.Encode(removed.record(active)))
	a := NewAuthority(n.Credentials, c.Nodes[1].Router, 0)
	defer a.Stop()
	sync := func() { must(0, a.apply(c.Context(), n.view.Load().state.Trust)) }
	create := func(removedNodes uint32) *testNode {
		token := pki.NewToken()
		put(sysrecords.TokenKey(token.ID), routertest.Encode(&clusterpb.TokenRecord{
			Id:                token.ID,
			Secret:            token.Secret,
			ExpiresUnixMicros: a.now().Add(TokenLifetime).UnixMicro(),
			RemovedNodes:      removedNodes,
		}))
		sync()
		return newNode(t, 0, nil, Options{Token: token.Text()})
	}
	want := func(what string, dialer *testNode, ok bool) {
		t.Helper()
		if _, _, err, _ := n.connect(t, dialer.dial); (err == nil) != ok {
			t.Errorf("%s: got %v, want success: %v", what, err, ok)
		}
	}
	first := create(0)
	want("token from after the recovery", first, true)
	removed.known = registry{n.record(active)}
	want("removed node", removed, false)

	next := &metapb.NodeRecord{NodeId: 7, State: left}
	put(sysrecords.NodeKey(7), routertest.Encode(next))
	n.known = append(n.known, next)
	want("token after the next removal, before a sync", first, false)
	second := create(1)
	want("token after the next removal", first, false)
	want("token from after that removal", second, true)

	put(sysrecords.NodeKey(8), routertest.Encode(removed.record(left)))
	sync()
	want("token after n8 was removed again", second, false)
}
