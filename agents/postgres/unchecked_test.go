//go:build servers

package postgres_test

import (
	"os"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

func TestPromotionFailsIfTimelineCannotBeRead(t *testing.T) {
	c, m := startAlone(t, func(*machine) {})
	m.exec("alter function pg_walfile_name rename to hidden")
	m.killPostmaster()
	c.Await("a failed promotion", func() error { return rig.Contains(m.Read("cairn.log"), "promote the server: ") })
	m.wantLog("msg=leading", 1)
}

func TestFailingChecksAreReported(t *testing.T) {
	c, m := startAlone(t, func(*machine) {})
	m.exec("alter view pg_hba_file_rules rename to hidden")
	c.awaitProblem("cannot check whether a failover would work")
	m.exec("alter view pg_catalog.hidden rename to pg_hba_file_rules")
	m.awaitAlert(0)
}

func TestReadableKeysAreReported(t *testing.T) {
	c, m := startAlone(t, func(m *machine) {
		section := m.cluster.backupSection()
		options := section["pgbackrest"].(map[string]any)
		options["repo1-cipher-type"], options["repo1-cipher-pass"] = "aes-256-cbc", "hush-hush"
		m.config["backup"] = section
	})
	c.awaitProblem("can read the repository's keys in " + m.Path("postgres.yaml"))
	c.Must(os.Chmod(m.Path("postgres.yaml"), 0o640))
	c.awaitProblem("No problems found")
	m.wantLog("hush-hush", 0)
}
