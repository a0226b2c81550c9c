//go:build servers

package postgres_test

import (
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/loopdisk"
	"github.com/cairndb/cairn/internal/rig"
)

const (
	hungDiskWarning = "has not completed a write"
	// The reference promises these times for the default settings.
	promisedWarning  = 10 * time.Second
	promisedFailover = 45 * time.Second
)

// hangingDisk is a block device under one directory of the machine db3.
type hangingDisk struct {
	*machine
	mountPoint string // relative to the machine's directory
	device     loopdisk.Disk
}

func newHangingDisk(t *testing.T, mountPoint string) *hangingDisk {
	if err := loopdisk.Check(); err != nil {
		t.Skip("SKIPPED: ", err)
	}
	return &hangingDisk{mountPoint: mountPoint}
}

// attach configures a machine that has not started.
func (d *hangingDisk) attach(m *machine) {
	if m.Name != "db3" {
		return
	}
	delete(m.config, "unresponsive_after")
	d.machine, d.device = m, loopdisk.Disk{Dir: m.Path(d.mountPoint), Scratch: m.Path("device")}
	m.cluster.Cleanup(func() {
		m.Kill()
		if m.cluster.Failed() {
			m.cluster.Log(tail(m.Read("pg/agent.log"), 20))
		}
		m.cluster.Must(d.device.Unmount())
	})
	m.cluster.Must(d.device.Mount(1 << 30))
	m.cluster.Must(exec.Command("chown", superuser(), d.device.Dir).Run())
}

func (d *hangingDisk) hang() (resume func()) {
	d.MayFailOver()
	thaw, err := d.device.Hang()
	d.cluster.Must(err)
	resume = func() { d.cluster.Must(thaw()) }
	d.cluster.Cleanup(resume)
	return resume
}

func (d *hangingDisk) makePrimary() {
	d.cluster.Await("the hand-over", func() error {
		_, err := d.cluster.Try("shard", "transfer", "pg/0", "--to", d.Name)
		return errors.Join(err, d.check("/primary"))
	})
}

// wantFailover lets the disk hang until another machine has committed a row, and checks the times.
func (d *hangingDisk) wantFailover(warnings ...string) (next *machine) {
	c := d.cluster
	resume := d.hang()
	defer resume()
	start := time.Now()
	var warnedAfter time.Duration
	stopWatching := c.repeat(500*time.Millisecond, func() {
		if warnedAfter != 0 {
			return
		}
		out, _ := c.Try("status")
		for _, text := range warnings {
			if strings.Contains(out, text) {
				warnedAfter = time.Since(start)
				c.Log(tail(out, 7))
			}
		}
	})
	next = c.successor(d.machine)
	next.exec("insert into t values ('new')")
	took := time.Since(start)
	stopWatching()
	c.Logf("warning after %.1f s, commit on the new primary after %.1f s\n%s",
		warnedAfter.Seconds(), took.Seconds(), c.Cairn("shard", "show", "pg/0"))
	if warnedAfter == 0 || warnedAfter > promisedWarning || took > promisedFailover {
		c.Errorf("want a warning within %s, and a new primary within %s", promisedWarning, promisedFailover)
	}
	if d.check("/primary") == nil {
		c.Error("the former primary still passes /primary")
	}
	return next
}

//test:ci
func TestHungDiskCausesFailover(t *testing.T) {
	d := newHangingDisk(t, "pg/0")
	c := startCluster(t, d.attach)
	c.transfer(d.machine)
	writer := c.startAddressClient(d.IP, "6432", patience)
	writer.awaitWrite(d.machine, time.Now())
	writer.finish(d.wantFailover(hungDiskWarning))
	c.healthy()
	c.awaitProblem("No problems found")
}

// The agent's own files and its log are on the disk too.
func TestHungDiskUnderAgentCausesFailover(t *testing.T) {
	d := newHangingDisk(t, "pg")
	c := startCluster(t, d.attach)
	c.transfer(d.machine)
	writer := c.startAddressClient(d.IP, "6432", patience)
	writer.awaitWrite(d.machine, time.Now())
	writer.finish(d.wantFailover(hungDiskWarning, "is not attached on db3", "does not answer on db3"))
	c.healthy()
}

func TestHungDiskOfIdlePrimaryWithWitnessCausesFailover(t *testing.T) {
	d := newHangingDisk(t, "pg/0")
	c := startWithWitness(t, d.attach)
	d.makePrimary()
	c.awaitPair()
	d.wantFailover(hungDiskWarning)
	c.awaitPair()
}

// The disk of the standby works only for moments, which are too frequent for the standby to count as stalled.
func TestStandbyWithSlowDiskLeavesSet(t *testing.T) {
	d := newHangingDisk(t, "pg/0")
	c := startWithWitness(t, d.attach)
	c.awaitPair()
	c.AwaitOutput("shard transfer pg/0 --to db2")
	primary, _ := c.awaitPair()
	resume, err := d.device.Slow(150 * time.Millisecond)
	c.Must(err)
	c.Cleanup(func() { c.Must(resume()) })
	c.Await("the standby to leave", func() error {
		primary.exec("insert into t values ('a')")
		return rig.Contains(c.Cairn("events", "--kind", "in-sync-changed"), "its disk is slow")
	})
	c.Must(resume())
	c.awaitPair()
}

//test:ci
func TestHungDiskIsOutwaitedUnlessTransferIsForced(t *testing.T) {
	d := newHangingDisk(t, "pg/0")
	c := startCluster(t, d.attach)
	c.transfer(d.machine)
	postmaster, session := d.postmaster(), d.session()
	resume := d.hang()
	c.awaitProblem("pg/0 on db3", hungDiskWarning)
	resume()
	c.awaitProblem("No problems found")
	_, err := query(session, "insert into t values ('a')")
	c.Must(err)
	d.wantPrimary(postmaster, "a short stall of the disk")

	resume = d.hang()
	start := time.Now()
	c.Cairn("shard", "transfer", "pg/0", "--to", "db2", "--force")
	t.Logf("the forced transfer took %.1f s", time.Since(start).Seconds())
	c.machines[1].exec("insert into t values ('b')")
	c.AwaitOutput("events --all", "a forced transfer")
	resume()
	c.awaitRows("a,b")
}

func TestHungDiskOfStandbyIsReportedAndDelaysNoFailover(t *testing.T) {
	d := newHangingDisk(t, "pg/0")
	c := startCluster(t, d.attach)
	old := c.machines[1]
	c.transfer(old)
	resume := d.hang()
	c.awaitProblem("pg/0 on db3", hungDiskWarning)
	c.Must(rig.Contains(fmt.Sprint(d.check("/replica")), "unresponsive"))
	d.awaitAlert(1)
	c.awaitRefusal("shard transfer pg/0 --to db3 --dry-run", hungDiskWarning)
	old.exec("insert into t values ('a')")
	old.killPostmaster()
	c.AwaitOutput("events --kind leader-changed", "failover")
	c.primary().exec("insert into t values ('b')")
	resume()
	c.awaitRows("a,b")
}

func TestHungDiskDoesNotKeepRoleOfStoppingAgent(t *testing.T) {
	d := newHangingDisk(t, "pg/0")
	t.Parallel()
	c := newCluster(t, 3)
	l := c.newLAN()
	for _, m := range c.machines {
		d.attach(m)
		m.config["on_role_change"] = "echo $CAIRN_ROLE >role"
		m.start()
	}
	c.create()
	c.healthy()
	c.transfer(d.machine)
	l.awaitOnlyHolder(d.machine)
	d.hang()
	start := time.Now()
	d.Signal(rig.Agent, syscall.SIGTERM)
	l.awaitOnlyHolder(c.successor(d.machine))
	c.Await("the hook", func() error { return rig.Contains(d.Read("pg/role"), "none") })
	t.Logf("the role and the addresses have moved after %.1f s", time.Since(start).Seconds())
}

func TestHungDiskOfOnlyCopyIsOutwaited(t *testing.T) {
	d := newHangingDisk(t, "pg/0")
	t.Parallel()
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.withoutAgent = m.Name != "db3"
		d.attach(m)
		impatient(m)
		m.start()
	}
	c.create("replicas=1")
	session := c.primary().session()
	resume := d.hang()
	committed := make(chan error, 1)
	go func() {
		_, err := query(session, "select pg_logical_emit_message(true, 'test', '')", "select pg_sleep(3)")
		committed <- err
	}()
	c.awaitProblem(hungDiskWarning)
	d.awaitUnresponsive("/primary")
	resume()
	c.Must(<-committed)
	c.Must(d.check("/primary"))
}

// A failover would not help if all machines mount the tablespace from one file server.
func TestHungDiskOfTablespaceIsReported(t *testing.T) {
	d := newHangingDisk(t, "space")
	t.Parallel()
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.withoutAgent = m.Name != "db3"
		d.attach(m)
		m.start()
	}
	c.create("replicas=1")
	c.primary().exec(fmt.Sprintf("create tablespace s location '%s'", d.device.Dir))
	d.hang()
	c.awaitProblem(d.device.Dir, hungDiskWarning)
	c.Must(d.check("/primary"))
}
