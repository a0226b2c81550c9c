package rebuild

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local/localtest"
	"github.com/cairndb/cairn/shard"
)

func TestWALOfAllDiscardedTimelinesIsSetAside(t *testing.T) {
	const size = 0x100 // the size of a WAL segment
	s := &Rebuilder{
		local: localtest.New(t, durable.State{}),
		copy:  shard.Copy{Mode: shard.Mode{Async: true}, Notify: func() {}},
	}
	discarded := []string{
		"000000020000000000000002", "000000020000000000000003", "00000003.history",
		"000000030000000000000003", "000000030000000000000004",
	}
	err := os.Mkdir(s.local.Server().Path("pg_wal"), 0o700)
	for _, name := range append([]string{"000000020000000000000001", "000000030000000000000005"}, discarded...) {
		err = errors.Join(err, os.WriteFile(s.local.Server().Path("pg_wal", name), make([]byte, size), 0o600))
	}
	if err := errors.Join(err, s.SetAside(2*size+1, shard.Position{Epoch: 3, Offset: 4*size + 1})); err != nil {
		t.Fatal(err)
	}
	saved, _ := fs.Glob(os.DirFS(filepath.Join(s.local.Dir(), "set-aside", "3-401")), "*")
	if !slices.Equal(saved, discarded) {
		t.Errorf("saved %v, want %v", saved, discarded)
	}
}

// A checkpoint has removed the first segment after the fork, so only the tables have its commits.
func TestDataIsRedundantOnlyIfAllDiscardedWALWasSaved(t *testing.T) {
	const size = 0x100
	for first, want := range map[int]bool{2: true, 3: false} {
		s := &Rebuilder{
			local: localtest.New(t, durable.State{}),
			copy:  shard.Copy{Mode: shard.Mode{Async: true}, Notify: func() {}},
		}
		server := s.local.Server()
		err := errors.Join(os.Mkdir(server.Path("pg_wal"), 0o700), os.Mkdir(server.Path("pg_replslot"), 0o700))
		for segment := first; segment <= 4; segment++ {
			name := fmt.Sprintf("%08X%016X", 2, segment)
			err = errors.Join(err, os.WriteFile(server.Path("pg_wal", name), make([]byte, size), 0o600))
		}
		err = errors.Join(err, server.MarkStandby(), s.SetAside(2*size+1, shard.Position{Epoch: 2, Offset: 4*size + 1}))
		if doubt := s.local.Data().Check(s.local.ProveRedundant); err != nil || (doubt == nil) != want {
			t.Errorf("from segment %d: got the error %v and the doubt %v, want redundant = %t", first, err, doubt, want)
		}
	}
}
