package supervisor

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// openWithFiles returns a storage in a directory with the given files. It cannot start a server.
func openWithFiles(t *testing.T, files map[string]string) *Storage {
	cfg := Config{Directory: t.TempDir(), Listen: "localhost:7000"}
	for name, content := range files {
		path := filepath.Join(cfg.Directory, name)
		err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(content), 0o600))
		if err != nil {
			t.Fatal(err)
		}
	}
	s, err := OpenStorage(cfg, Options{
		Guarantees: shard.Guarantees{Fencing: shard.FencingWatchdog},
		NewDriver:  func(Server) (Driver, error) { return nil, errors.ErrUnsupported },
	}, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close(t.Context()) })
	return s
}

func TestDropKeepsDataThatTheLedgerDoesNotDescribe(t *testing.T) {
	for name, ledger := range map[string]string{
		"the ledger describes a follower on the empty mount point": `{"epoch": 4, "exists": true}`,
		"the ledger was lost": `{}`,
	} {
		s := openWithFiles(t, map[string]string{"0/state.json": ledger, "0/data/rows": "the only copy"})
		if err := s.Drop(t.Context(), 0); err != nil {
			t.Fatal(err)
		}
		kept, err := s.ListKept(t.Context())
		if err != nil || len(kept) != 1 || !disk.Exists(filepath.Join(kept[0].Location, "rows")) {
			t.Errorf("%s: got the kept data %+v and the error %v, want the rows", name, kept, err)
		}
	}
}

func TestDataKeptByVersion04IsListed(t *testing.T) {
	s := openWithFiles(t, map[string]string{"kept/3-20270102T031500.123Z/dump.rdb": "rows"})
	kept, err := s.ListKept(t.Context())
	if err != nil || len(kept) != 1 || kept[0].Shard != 3 || kept[0].Bytes != 4 {
		t.Fatalf("got %+v and the error %v, want 4 bytes of shard 3", kept, err)
	}
	if err := s.DeleteKept(t.Context(), kept[0].Name); err != nil || disk.Exists(kept[0].Location) {
		t.Errorf("got the error %v, want the data to be deleted", err)
	}
}
