//go:build servers

package postgres_test

import (
	"slices"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

func TestOracleWithMoreDataThanStoreHolds(t *testing.T) {
	c := startOnVolumes(t, 200 /* storeMiB */)
	c.fill("")
	query := func(m *rig.Machine, sql string) (string, error) {
		return c.machines[slices.Index(c.Machines, m)].query("set statement_timeout = '5s'", sql)
	}
	c.ConsultOracle(rig.Markers{
		Write: func(m *rig.Machine, marker string) error {
			_, err := query(m, "insert into t values ('"+marker+"')")
			return err
		},
		Has: func(m *rig.Machine, marker string) bool {
			found, err := query(m, "select v from t where v = '"+marker+"'")
			return err == nil && found == marker
		},
	}, syscall.SIGSTOP)
}
