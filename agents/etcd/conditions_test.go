package etcd

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"
)

func TestOnlyGrowingSnapshotCountsAsProgress(t *testing.T) {
	dir := t.TempDir()
	for name, age := range map[string]time.Duration{"db": -time.Hour, "tmp1": time.Hour, "tmp22": -time.Hour} {
		path, modified := filepath.Join(dir, name), time.Now().Add(-age)
		err := errors.Join(os.WriteFile(path, []byte(name), 0o600), os.Chtimes(path, modified, modified))
		if err != nil {
			t.Fatal(err)
		}
	}
	if got := incomingSnapshot(dir); len(got) != 1 || got[0].Done != int64(len("tmp22")) {
		t.Errorf("got %+v, want the size of tmp22", got)
	}
}
