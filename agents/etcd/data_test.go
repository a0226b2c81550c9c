package etcd

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
)

func newTestStorage(t *testing.T) *Storage {
	s := &Storage{log: slog.New(slog.DiscardHandler)}
	s.cfg.Directory = t.TempDir()
	return s
}

// The agent has started before its volume was mounted, so it knows of no member.
func TestDeleteKeepsDataOfUnknownMember(t *testing.T) {
	s := newTestStorage(t)
	wal := filepath.Join(s.dir(0), "data/member/wal")
	err := errors.Join(os.MkdirAll(wal, 0o700), os.WriteFile(wal+"/0.wal", []byte("rows"), 0o600))
	if err := errors.Join(err, s.Delete(t.Context(), 0)); err != nil {
		t.Fatal(err)
	}
	if kept, _ := filepath.Glob(s.dir(0) + "/data.cairn-kept-*/member/wal/0.wal"); len(kept) != 1 {
		t.Errorf("got the kept files %q, want the log", kept)
	}
}
