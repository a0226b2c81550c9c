//go:build servers

package postgres_test

import (
	"errors"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

const stampFile = "pg/0/data/pg_replslot/cairn-stamp"

// awaitStamp makes a copy active until its node has recorded a stamp that the copy does not have yet. The node records
// each stamp before it asks for the next one.
func (c *cluster) awaitStamp(m, primary *machine) {
	for range 2 {
		before := m.Read(stampFile)
		c.Await("the next stamp", func() error {
			primary.exec("select txid_current()")
			if m.Read(stampFile) == before {
				return errors.New("the stamp is still " + before)
			}
			return nil
		})
	}
}

//test:ci
func TestRestoredDataDirectoryDoesNotLead(t *testing.T) {
	c := startWithWitness(t)
	primary, standby := c.awaitPair()
	primary.exec("insert into t values ('a')")
	c.awaitStamp(standby, primary)
	standby.Kill()
	data := standby.Path("pg/0/data")
	c.Must(exec.Command("cp", "-a", data, data+".backup").Run())
	standby.start()
	primary, standby = c.awaitPair()
	primary.exec("insert into t values ('b')")
	c.awaitStamp(standby, primary)
	c.awaitStamp(standby, primary) // a killed node may lose its latest record
	primary.Kill()
	standby.Kill()
	c.Must(errors.Join(os.RemoveAll(data), os.Rename(data+".backup", data)))
	standby.start()

	c.AwaitOutput("shard show pg/0", "no primary", "older than what the copy has acknowledged")
	primary.start()
	standby.awaitValue(selectRows, "a,b")
	primary, standby = c.awaitPair()
	c.Await("the copy to catch up", func() error {
		if out := c.Cairn("shard", "show", "pg/0"); strings.Contains(out, "acknowledged, and it") {
			return errors.New(out)
		}
		return nil
	})
	primary.Kill()
	c.Await("a primary", func() error { return standby.check("/primary") })
	standby.awaitValue(selectRows, "a,b")
}

// One standby catches up from the archive, the other is healthy, and the primary dies.
//
//test:ci
func TestFailoverDuringArchiveCatchUp(t *testing.T) {
	c := startCluster(t, func(m *machine) {
		withLittleWAL(m)
		withCommands(m)
		commands := m.config["backup"].(map[string]any)["commands"].(map[string]string)
		commands["fetch"] = "test ! -e " + m.Path("slow") + " || sleep 2; " + commands["fetch"]
	})
	p := c.primary()
	healthy, late := c.others(p)[0], c.others(p)[1]
	c.awaitStamp(late, p)
	late.Kill()
	p.writeSegments(11)
	p.archiveAll()
	p.awaitValue("show wal_keep_size", "128MB")
	p.exec("checkpoint")
	late.Write("slow", "")
	late.start()
	c.Await("the catch-up", func() error { return rig.Contains(late.Read("pg/0/state.json"), `"Phase": "recovering"`) })
	p.Kill()
	c.Must(os.Remove(late.Path("slow")))
	c.Await("a failover", func() error { return healthy.check("/primary") })
	healthy.exec("insert into t values ('x')")
}
