package wal

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
)

func TestFork(t *testing.T) {
	const history = "1\t0/3000060\tno recovery target specified\n\n# comment\n4\t1/A0\tno recovery target specified\n"
	for timeline, want := range map[shard.Epoch]uint64{1: 0x3000060, 2: 0, 4: 1<<32 | 0xA0, 6: ^uint64(0), 7: 0} {
		if got := ForkLSN(history, 6, timeline); got != want {
			t.Errorf("timeline %d: got %X, want %X", timeline, got, want)
		}
	}
}

func TestTimelineOf(t *testing.T) {
	s := Source{Timeline: 6, History: "1\t0/10\treason\n\n# comment\n4\t0/20\treason\n"}
	for lsn, want := range map[uint64]string{0xF: "1 16 4", 0x10: "4 32 6", 0x1F: "4 32 6", 0x20: "6 0 6"} {
		if got := fmt.Sprint(s.TimelineOf(lsn)); got != want {
			t.Errorf("LSN %X: got %s, want %s", lsn, got, want)
		}
	}
}

func TestTrimHistoriesKeepsThoseBelowTheNewestWAL(t *testing.T) {
	s := server.Server{Data: t.TempDir()}
	files := map[string]string{
		"00000002.history": Placeholder, "00000003.history": "1\t0/10\n", "000000030000000000000001": "",
		"00000004.history": "3\t0/20\n", "00000005.history": Placeholder, "000000050000000000000001": "",
	}
	if err := os.Mkdir(s.Path("pg_wal"), 0o700); err != nil {
		t.Fatal(err)
	}
	for name, content := range files {
		if err := os.WriteFile(s.Path("pg_wal", name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if err := Of(s).TrimHistories(); err != nil {
		t.Fatal(err)
	}
	if got := Of(s).Files("*.history"); len(got) != 2 || filepath.Base(got[1]) != "00000003.history" {
		t.Errorf("got %v, want the histories of timelines 2 and 3", got)
	}
}
