//go:build servers

package postgres_test

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/rig"
)

func TestBackupsAreTakenOnceAcrossFailovers(t *testing.T) {
	c := startCluster(t, withRepository)
	first := c.healthy()
	first.holdBackup(func() { c.Cairn("policy", "set", "--keyspace", "pg", "full_backups=@every 168h") })
	first.Kill()
	second := c.successor(first)
	first.start()
	c.AwaitOutput("shard show pg/0", "(full, ", "full, due at")
	c.healthy()

	requested := make(chan error, 1)
	second.holdBackup(func() {
		go func() {
			out, err := rig.Output(exec.CommandContext(t.Context(), filepath.Join(tools, "cairn"),
				"shard", "backup", "create", "pg/0",
				"--incremental", "--wait", "--timeout=5m", "--host", first.Host()))
			t.Log(out)
			requested <- err
		}()
	})
	second.Kill()
	c.Must(<-requested)
	second.start()
	c.healthy()
	c.transfer(second)

	written := time.Now()
	c.Await("a window that includes the present, and no backup that is due", func() error {
		second.exec("insert into t values (random())")
		second.archiveAll()
		var shard struct {
			Backups struct {
				Next  time.Time
				Until time.Time `json:"restorable_until"`
			}
		}
		c.Must(json.Unmarshal([]byte(c.Cairn("shard", "show", "pg/0", "-o", "json")), &shard))
		if b := shard.Backups; b.Until.Before(written) || time.Until(b.Next) < 167*time.Hour {
			return fmt.Errorf("got %+v", b)
		}
		return nil
	})
	info, err := second.pgbackrest("info")
	c.Must(err)
	if strings.Count(info, "full backup:") != 1 || strings.Count(info, "incr backup:") != 1 {
		t.Errorf("want one full and one incremental backup, got:\n%s", info)
	}
	c.healthy()
	t.Log(c.Cairn("shard", "show", "pg/0"), c.Cairn("shard", "backup", "ls", "pg/0"))
	c.startPlain(second).awaitValue("select count(*) from t", second.exec("select count(*) from t"))

	c.Must(os.Chmod(c.repository(), 0))
	defer func() { c.Must(os.Chmod(c.repository(), 0o777)) }()
	second.exec("insert into t values ('unarchived')", "select pg_switch_wal()")
	if out, err := c.Try("shard", "backup", "create", "pg/0", "--wait"); err == nil {
		t.Errorf("a backup into an unreadable repository has succeeded: %s", out)
	}
	c.AwaitOutput("status", second.Name+": archiving fails", second.Name+": cannot read the repository")
	t.Log(c.Cairn("status"))
}

// holdBackup calls start, and returns when a backup of the primary m is waiting for a checkpoint that never ends.
func (m *machine) holdBackup(start func()) {
	m.cluster.Helper()
	m.SignalMatching("checkpointer", syscall.SIGSTOP)
	start()
	m.awaitValue(
		"select count(*) from pg_stat_activity where application_name ~* 'backrest' and wait_event ~ 'Checkpoint'",
		"1")
}
