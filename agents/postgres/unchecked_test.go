//go:build servers

package postgres_test

import (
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
