//go:build servers

package postgres_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// Each machine sees its own volume at the same path.
//
//test:sanitizers
func TestTablespaces(t *testing.T) {
	if err := exec.Command("unshare", "--mount", "true").Run(); err != nil {
		t.Skip("SKIPPED: needs the right to mount:", err)
	}
	var mount string
	c := startCluster(t, func(m *machine) {
		mount = filepath.Join(m.cluster.Dir, "mnt")
		m.cluster.Must(os.MkdirAll(mount, 0o755))
		m.mount = mount
	})
	p := c.primary()
	standby, other := c.others(p)[0], c.others(p)[1]
	create := fmt.Sprintf("create tablespace fast location '%s/fast'", mount)
	wantRefusal := func(statement string, texts ...string) {
		t.Helper()
		_, err := p.query(statement)
		c.Must(rig.Contains(fmt.Sprint(err), texts...))
	}
	wantFiles := func(m *machine, want int) {
		t.Helper()
		c.Await("the files of "+m.Name, func() error {
			if got, _ := filepath.Glob(m.Path("volume/fast/*")); len(got) != want {
				return fmt.Errorf("got %v, want %d", got, want)
			}
			return nil
		})
	}
	p.byHand("mkdir", p.Path("volume/fast"), other.Path("volume/fast"), p.ownDir("shared")+"/fast")
	wantRefusal(create, "does not exist", standby.IP)
	c.Must(os.Mkdir(standby.Path("volume/fast"), 0o755))
	wantRefusal(create, "does not belong to", standby.IP)
	wantRefusal("create tablespace fast location '"+p.Path("shared/fast")+"'", "is the primary's directory")
	standby.byHand("sh", "-c", "rmdir $0 && mkdir $0", standby.Path("volume/fast"))
	p.exec(create, "alter table t set tablespace fast", "insert into t values ('a')")
	c.awaitRows("a")

	// A failed DROP TABLESPACE may remove the stamp of the volume, which the agent then restores.
	stamps := func() []string {
		paths, _ := filepath.Glob(p.Path("volume/fast/*/pgsql_tmp.cairn-stamp-*")) // the pattern is valid
		return paths
	}
	awaitStamp := func() {
		t.Helper()
		c.Await("the stamp of the tablespace", func() error { return rig.Contains(fmt.Sprint(stamps()), "stamp") })
	}
	awaitStamp()
	wantRefusal("drop tablespace fast", "is not empty")
	p.exec("checkpoint")
	awaitStamp()

	// A clone keeps the files of a missing data directory, whose volume may only be late.
	c.Await("the record of the tablespace", func() error {
		return rig.Contains(standby.Read("pg/0/state.json"), mount)
	})
	standby.Kill()
	c.Must(os.RemoveAll(standby.Path("pg/0/data")))
	standby.start()
	c.Await("the clone", func() error { return rig.Contains(standby.Read("pg/agent.log"), "the copy is lost") })
	c.awaitRows("a")
	wantFiles(standby, 2)
	kept := regexp.MustCompile(`pg/0-tablespace-\d+`).FindString(c.Cairn("shard", "kept", "ls"))
	c.Cairn("shard", "kept", "rm", kept, "--node", standby.Name)
	wantFiles(standby, 1)

	p.diverge()
	p.Kill()
	next := c.successor(p)
	next.exec("insert into t values ('b')")
	p.start()
	c.awaitRows("a,b")
	p.wantLog("msg=rewinding", 1)

	// A copy that lacks the directory says so, and does not burden the primary.
	clones := strings.Count(p.Read("pg/agent.log"), "cloning the leader")
	p.Kill()
	c.Must(os.RemoveAll(p.Path("volume/fast")))
	c.Must(os.RemoveAll(p.Path("pg/0/data")))
	p.start()
	c.AwaitOutput("shard show pg/0", "tablespace fast needs the directory "+mount+"/fast")
	p.wantLog("cloning the leader", clones)
	p.byHand("mkdir", p.Path("volume/fast"))
	c.awaitRows("a,b")

	c.Cairn("shard-group", "drop", "pg", "--yes-delete-all-of", "pg", "--force")
	for _, m := range c.machines {
		wantFiles(m, 0)
	}
}

// A failed DROP TABLESPACE may remove the stamp of the tablespace. No standby could hide a refusal to start here.
//
//test:ci
func TestOnlyCopyStartsAfterFailedDropOfTablespace(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1)
	p := c.machines[0]
	p.start()
	c.create("replicas=1")
	location := p.ownDir("volume") + "/fast"
	p.byHand("mkdir", location)
	c.primary().exec("create tablespace fast location '"+location+"'", "create table t (v text) tablespace fast")
	p.exec("insert into t values ('a')")
	c.Await("the record of the tablespace's stamp", func() error {
		records, _ := filepath.Glob(p.Path(stampFile + "-[0-9]*")) // the pattern is valid
		return rig.Contains(fmt.Sprint(records), "stamp")
	})

	p.Signal(rig.Agent, syscall.SIGSTOP) // it would restore the stamp within a second
	_, err := p.query("drop tablespace fast")
	c.Must(rig.Contains(fmt.Sprint(err), "is not empty"))
	p.Kill()
	// The statement ends at the first entry that is not empty, so the order of the directory decides about the stamp.
	p.byHand("find", location, "-name", "pgsql_tmp.cairn-stamp-*", "-delete")
	// The copy has no extended attributes, like a volume on NFS version 3.
	p.byHand("cp", "-r", "--preserve=mode", "--no-preserve=xattr", location, location+".copy")
	p.byHand("rm", "-r", location)
	p.byHand("mv", location+".copy", location)
	p.start()
	p.awaitValue("select v from t where not pg_is_in_recovery()", "a")
}
