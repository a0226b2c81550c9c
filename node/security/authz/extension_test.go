package authz

import (
	"log/slog"
	"path/filepath"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/node/sysrecords"
)

func TestTokenLastsWhileItIsUsed(t *testing.T) {
	c := routertest.New(t, 1, func(*routertest.Node) {})
	now, log := time.Unix(1e9, 0), slog.New(slog.DiscardHandler)
	setPassword := func() {
		var txn sysrecords.Txn
		app := &clusterpb.User{Name: "app", Password: &clusterpb.Password{TokenKey: randomKey()}}
		txn.PutMessage(sysrecords.RealmKey(base.KeyspaceDefault), realmWith(app))
		txn.Put(sysrecords.RealmsChangedKey(), nil)
		_, err := txn.Commit(c.Context(), c.Nodes[1].Router)
		must(t, err)
	}
	start := func(node base.NodeID) *Store {
		s := NewStore(StoreConfig{
			Node: node, Guard: NewGuard(log, func() int64 { return now.UnixMicro() }), Sys: c.Nodes[1].Router,
			RolesFile: filepath.Join(t.TempDir(), "roles"), Logger: log,
		})
		must(t, s.refresh(c.Context()))
		return s
	}
	setPassword()
	n1, n2 := start(1), start(2)
	login := func() Call {
		now = now.Add(time.Second) // tokens of the same second are equal
		call := callOf("", get)
		app := n1.cfg.Guard.rules.Load().user(base.KeyspaceDefault, "app")
		call.Caller, call.Token = caller.Caller{}, newToken(app, now)
		return call
	}
	check := func(what string, s *Store, call Call, want error) {
		t.Helper()
		if err := try(s.cfg.Guard, call); err != want {
			t.Fatalf("%s: got %v, want %v", what, err, want)
		}
	}
	share := func() {
		for _, s := range []*Store{n1, n2, n1} {
			must(t, s.shareExtensions(c.Context()))
		}
	}
	const almost = TokenLifetime - 10*time.Second
	invalid := rpctypes.ErrGRPCInvalidAuthToken

	used, unused, streaming := login(), login(), login()
	opening := streaming
	opening.Request = nil
	stream, err := n1.cfg.Guard.Admit(t.Context(), opening)
	must(t, err)
	ctx := stream.MarkLongLived(t.Context())
	for range 3 {
		now = now.Add(almost)
		check("token in use", n1, used, nil)
		must(t, stream.Check(ctx, get))
	}
	check("unused token", n1, unused, invalid)
	check("token that was used on a stream", n1, streaming, nil)

	share()
	n1 = start(1)
	now = now.Add(time.Minute)
	check("after a restart", n1, used, nil)
	share()
	now = now.Add(almost - time.Minute)
	check("on another node", n2, streaming, nil)
	share()
	now = now.Add(almost)
	check("back on the first node", n1, streaming, nil)
	check("token that is no longer used", n1, used, invalid)

	setPassword()
	must(t, n1.refresh(c.Context()))
	check("after a new password", n1, streaming, invalid)

	now = now.Add(TokenLifetime)
	share()
	from, to := sysrecords.TokenExtensionsSpan()
	if left, err := sysrecords.List(c.Context(), c.Nodes[1].Router, from, to); err != nil || len(left) > 0 {
		t.Errorf("after all tokens have expired: got %d records and %v, want none", len(left), err)
	}
}
