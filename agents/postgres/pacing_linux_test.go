//go:build servers

package postgres_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// pacedClone is a cluster in which a standby can be made to receive all data again.
type pacedClone struct {
	*cluster
	rig.Transfer
	source, standby *machine
}

const pacedRows = "140000" // of 1 KiB, so that the database has 180 MiB

// newPacedClone returns a cluster with a separate volume for each machine. configure may be nil.
func newPacedClone(t *testing.T, configure func(*machine)) *pacedClone {
	c := startCluster(t, func(m *machine) {
		m.mountSmallDisk()
		if configure != nil {
			configure(m)
		}
	})
	c.Cairn("policy", "set", "balance=off")
	c.Cairn("policy", "set", "pg", "failover_after=20s") // a new leader would start the clone again
	p := &pacedClone{cluster: c, source: c.primary()}
	p.standby = c.others(p.source)[0]
	p.Transfer = rig.Transfer{Cluster: c.Cluster, Received: p.received}
	p.source.exec("create table bulk as select repeat('x', 1000) v from generate_series(1, " + pacedRows + ")")
	p.source.exec("checkpoint")
	c.healthy()
	return p
}

func (p *pacedClone) wipeStandby() {
	p.standby.Kill()
	p.standby.Write("pg/agent.log", "")
	p.Must(os.RemoveAll(p.standby.Path("pg/0/data")))
	p.standby.start()
}

func (p *pacedClone) received() (int64, error) {
	dir := p.standby.Path("pg/0/data" + local.NewSuffix + "/base")
	out, _ := exec.Command("du", "-sk", dir).Output() // it fails if a file is renamed meanwhile
	var kib int64
	if _, err := fmt.Sscan(string(out), &kib); err != nil {
		return 0, fmt.Errorf("%s does not exist", dir)
	}
	return kib << 10, nil
}

// wantComplete waits for the standby, and fails if it has needed more than one attempt.
func (p *pacedClone) wantComplete() {
	p.Helper()
	p.standby.awaitValue("select count(*) from bulk", pacedRows)
	p.healthy()
	p.standby.wantLog("cloning the leader", 1)
	p.standby.wantLog("not cloning from", 0)
}

// wantToolDiesWithAgent kills the standby's agent while a program has at least two processes.
func (p *pacedClone) wantToolDiesWithAgent(program string) {
	p.Helper()
	var pids []int
	p.Await("a child of "+program, func() error {
		for _, pid := range p.standby.PIDs(rig.Server) {
			if strings.Contains(process.ReadState(pid).Title, program) && len(process.Children(pid)) > 0 {
				pids = append(process.Children(pid), pid)
				return nil
			}
		}
		return errors.New("there is none")
	})
	p.standby.Signal(rig.Agent, syscall.SIGKILL)
	p.Await("the end of "+program, func() error {
		for _, pid := range pids {
			if state := process.ReadState(pid); state.Title != "" {
				return fmt.Errorf("got %+v", state)
			}
		}
		return nil
	})
}

func TestChangeOfRateReachesRunningClone(t *testing.T) {
	p := newPacedClone(t, nil)
	p.Cairn("policy", "set", "snapshot_rate=8MiB")
	p.wipeStandby()
	p.AwaitStart()
	p.AwaitRate(4, 10)
	p.Cairn("policy", "set", "snapshot_rate=1MiB")
	p.AwaitRate(0.1, 1.5)
	t.Log("At the old rate, the rest would take longer than the test waits.")
	p.Cairn("policy", "set", "snapshot_rate=1GiB")
	p.wantComplete()
}

// The standby has no clients, so only the rate of the primary's node can slow it down.
func TestCloneSlowsDownWhileClientsSuffer(t *testing.T) {
	p := newPacedClone(t, nil)
	conn := p.source.session()
	var err error
	p.WantSlowerForClients(func(slow bool) {
		if slow {
			_, err = query(conn, "select pg_sleep(0.05) from bulk limit 1")
		} else {
			_, err = query(conn, "select 1 from bulk limit 1")
		}
	}, p.wipeStandby)
	p.Must(err)
	p.wantComplete()
}

func TestCloneSpeedsUpBeforeWALFillsDisk(t *testing.T) {
	p := newPacedClone(t, nil)
	p.Cairn("policy", "set", "snapshot_rate=1MiB")
	p.standby.Kill()
	p.Must(os.RemoveAll(p.standby.Path("pg/0/data")))
	p.standby.leaveFree(180 + 300)
	p.wipeStandby()
	p.AwaitStart()
	p.AwaitRate(0.1, 1.5)
	p.source.exec("create table more (v int)")
	for range 10 {
		p.source.exec("insert into more values (1)", "select pg_switch_wal()")
	}
	p.wantComplete()
	p.standby.wantLog("cloning at full speed", 1)
}

func TestBaseBackupDiesWithAgent(t *testing.T) {
	p := newPacedClone(t, nil)
	p.Cairn("policy", "set", "snapshot_rate=1MiB")
	p.wipeStandby()
	p.AwaitStart()
	p.wantToolDiesWithAgent("pg_basebackup")
	p.Cairn("policy", "set", "snapshot_rate=1GiB")
	p.standby.awaitValue("select count(*) from bulk", pacedRows)
}

func TestCloneFromBackupObeysSnapshotRate(t *testing.T) {
	needPgBackRest(t)
	p := newPacedClone(t, withRepository)
	p.source.backUp()
	p.Cairn("policy", "set", "snapshot_rate=2MiB")
	p.wipeStandby()
	p.AwaitStart()
	p.standby.wantLog("restoring a backup", 1)
	p.AwaitRate(0.1, 3)
	p.AwaitProgress()
	p.wantToolDiesWithAgent("pgbackrest")
	p.Cairn("policy", "set", "snapshot_rate=32MiB")
	p.standby.awaitValue("select count(*) from bulk", pacedRows)
	p.standby.wantLog("not cloning from", 0)
}
