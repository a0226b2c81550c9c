package authz

import (
	"bytes"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/caller"
)

func TestProvisionalNodeGoesBySavedRules(t *testing.T) {
	path := filepath.Join(t.TempDir(), "roles")
	start := func() *Store {
		return NewStore(StoreConfig{
			Guard:         guardWith(),
			IsProvisional: func() bool { return true },
			RolesFile:     path,
			Logger:        slog.New(slog.DiscardHandler),
		})
	}
	checkAfterRestart := func(what string, c Call, want error) {
		t.Helper()
		s := start()
		err := s.Await(t.Context(), &c)
		if err == nil {
			err = try(s.cfg.Guard, c)
		}
		if err != want {
			t.Errorf("%s: got %v, want %v", what, err, want)
		}
	}
	insecure := callOf("", get)
	insecure.Caller = caller.Caller{Kind: caller.Insecure}
	checkAfterRestart("without saved rules", insecure, errRulesNotLoaded)
	start().install(0 /* revision */, nil /* realms */)
	checkAfterRestart("without users", insecure, nil)

	secret := randomKey()
	realm := realmWith(&clusterpb.User{Name: "app", Password: &clusterpb.Password{TokenKey: secret}})
	realm.Enabled = new(true)
	s := start()
	s.install(1, []*clusterpb.Realm{realm})
	if raw, err := os.ReadFile(s.realmsFile()); err != nil || bytes.Contains(raw, secret) {
		t.Errorf("got the file %q and the error %v, want a file without the secret", raw, err)
	}
	checkAfterRestart("without credentials", insecure, rpctypes.ErrGRPCUserEmpty)
	checkAfterRestart("with a certificate", callOf("app", get), nil)
	checkAfterRestart("with another certificate", callOf("stranger", get), rpctypes.ErrGRPCPermissionDenied)
	insecure.Token = "token"
	checkAfterRestart("with a token", insecure, errRulesNotLoaded)
	login, err := LookupMethod(pb.Auth_Authenticate_FullMethodName)
	must(t, err)
	checkAfterRestart("login", Call{Method: login}, errRulesNotLoaded)
}
