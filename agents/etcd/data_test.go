package etcd

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func newTestStorage(t *testing.T) *Storage {
	s := &Storage{log: slog.New(slog.DiscardHandler)}
	s.cfg.Directory = t.TempDir()
	return s
}

// The agent has started before its volume was mounted, so it knows of no member.
func TestDropKeepsDataOfUnknownMember(t *testing.T) {
	s := newTestStorage(t)
	wal := filepath.Join(s.dir(0), "data/member/wal")
	err := errors.Join(os.MkdirAll(wal, 0o700), os.WriteFile(wal+"/0.wal", []byte("rows"), 0o600))
	if err := errors.Join(err, s.Drop(t.Context(), 0)); err != nil {
		t.Fatal(err)
	}
	if kept, _ := filepath.Glob(s.dir(0) + "/data.cairn-kept-*/member/wal/0.wal"); len(kept) != 1 {
		t.Errorf("got the kept files %q, want the log", kept)
	}
}

func TestRefusalNeverAdvisesToDeleteData(t *testing.T) {
	for name, p := range map[string]placement{
		"renumbered by a recovery": {GroupID: 5, Self: replica{ID: 1001}},
		"another group":            {GroupID: 6, Self: replica{ID: 1}},
	} {
		srv := newTestStorage(t).newServer(0)
		srv.dir = "/data"
		srv.placement = placement{GroupID: 5, Self: replica{ID: 1}}
		if err := srv.setPlacement(p, func() {}); err == nil || strings.Contains(err.Error(), "delete") {
			t.Errorf("%s: got the error %v, want a refusal that does not advise to delete", name, err)
		}
	}
}
