//go:build servers

package valkey_test

import (
	"slices"
	"syscall"
	"testing"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/internal/rig"
)

func TestOracleWithMoreDataThanStoreHolds(t *testing.T) {
	c, _, _ := startOnVolumes(t, 100 /* storeMiB */)
	do := func(m *rig.Machine, command string, args ...any) (any, error) {
		conn, err := c.dialServer(c.machines[slices.Index(c.Machines, m)].config["listen"].(string))
		if err != nil {
			return nil, err
		}
		defer conn.Close()
		return conn.Do(command, args...)
	}
	c.ConsultOracle(rig.Markers{
		Write: func(m *rig.Machine, marker string) error {
			_, err := do(m, "SET", marker, "")
			return err
		},
		Has: func(m *rig.Machine, marker string) bool {
			found, err := redis.Bool(do(m, "EXISTS", marker))
			return err == nil && found
		},
	}, syscall.SIGSTOP)
}
