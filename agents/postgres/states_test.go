//go:build servers

package postgres_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/internal/rig/statetable"
)

// TestStates holds a copy in the main states of package durable, and lets each event of statetable happen to it.
//
// CI runs the cells that have found a bug, and each kind of event at least once.
//
//test:ci fetching/kill-primary last-copy/roll-back-wal last-copy/roll-back-data superseded/late-data
//test:ci with-tablespace/roll-back-tablespace with-tablespace/replace-tablespace diverged/recover
//test:ci lagging/hand-over rewinding/restart-agent cloning/replace-agent
func TestStates(t *testing.T) {
	statetable.Table[gatedCluster]{
		New:       newGatedCluster,
		Shard:     "pg/0",
		StateFile: "pg/0/state.json",
		Volumes: []statetable.Volume{
			{Name: "data", Dir: "data-volume", Format: formatData, HasRows: true, MountsOnline: true},
			{
				Name:         "wal",
				Dir:          "wal-volume",
				Format:       formatWAL,
				HasRows:      true,
				MountsOnline: true,
				Remedy:       statetable.Rebuild,
			},
			{Name: "agent", Dir: "pg", Format: formatAgentDirectory, Remedy: statetable.Rebuild},
		},
		States: slices.Concat(wholeStates(), incompleteStates(), divergedStates()),
	}.Run(t)
}

type (
	state  = statetable.State[gatedCluster]
	stored = map[string]any
)

func wholeStates() []state {
	return []state{{
		Name:   "primary",
		From:   statetable.Primary,
		Hold:   func(*statetable.Cell, gatedCluster) func() { return nil },
		Stored: stored{"Phase": "whole", "Primary": true},
	}, {
		Name:   "standby",
		Hold:   func(*statetable.Cell, gatedCluster) func() { return nil },
		Stored: stored{"Phase": "whole", "Primary": false},
	}, {
		Name: "lagging",
		Hold: func(c *statetable.Cell, db gatedCluster) func() {
			release := db.closeGate(c.Held, gateReceiver)
			c.Held.SignalMatching("walreceiver", syscall.SIGTERM)
			db.of(c.Held).awaitValue("select count(*) from pg_stat_wal_receiver", "0")
			return release
		},
		Stored: stored{"Phase": "whole"},
	}, {
		Name:   "paused",
		Hold:   func(c *statetable.Cell, _ gatedCluster) func() { return c.Pause() },
		Stored: stored{"Phase": "whole", "Paused": true},
		Paused: true,
	}, {
		Name: "last-copy",
		Hold: func(c *statetable.Cell, _ gatedCluster) func() {
			_, release := c.LeaveLastCopy()
			return release
		},
		Stored:     stored{"Phase": "whole"},
		Leaderless: true,
	}, {
		Name:      "with-tablespace",
		Configure: gatedCluster.addTablespace,
		Volumes: []statetable.Volume{
			{Name: "tablespace", Dir: "volume", Format: formatTablespace, HasRows: true, Remedy: statetable.Rebuild},
		},
		Hold: func(c *statetable.Cell, db gatedCluster) func() {
			// The rows so far fill a page that no later WAL record restores.
			const filler = "insert into t select 'filler' from generate_series(1, 1000)"
			lsn := db.of(c.Primary()).exec(filler, "checkpoint", "select pg_current_wal_flush_lsn()")
			db.of(c.Held).awaitValue("select pg_last_wal_replay_lsn() >= '"+lsn+"'", "t")
			db.of(c.Held).exec("checkpoint")
			return nil
		},
		Stored: stored{"Phase": "whole"},
	}}
}

func incompleteStates() []state {
	loseDataBehind := func(g gate) func(*statetable.Cell, gatedCluster) func() {
		return func(c *statetable.Cell, db gatedCluster) func() {
			c.Held.Kill()
			c.EmptyData()
			release := db.closeGate(c.Held, g)
			c.Start(c.Held)
			c.AwaitOutput("events --kind copy-lost", c.Held.Name)
			return release
		}
	}
	return []state{{
		Name: "empty",
		From: statetable.Spare,
		Hold: func(c *statetable.Cell, db gatedCluster) func() {
			release := db.closeGate(c.Held, gateClone)
			c.MoveToHeld()
			return release
		},
		Stored:     stored{"Phase": "empty"},
		Incomplete: true,
	}, {
		Name:       "lost",
		Hold:       loseDataBehind(gateLogin),
		Stored:     stored{"Phase": "lost"},
		Incomplete: true,
		Lost:       true,
	}, {
		Name:       "cloning",
		Hold:       loseDataBehind(gateClone),
		Stored:     stored{"Phase": "partial"},
		Incomplete: true,
	}, {
		Name:       "cloned",
		Hold:       loseDataBehind(gateReceiver),
		Stored:     stored{"Phase": "recovering"},
		Incomplete: true,
	}, {
		Name:      "fetching",
		Configure: gatedCluster.addArchive,
		Hold: func(c *statetable.Cell, db gatedCluster) func() {
			c.Held.Kill()
			primary := db.of(c.Primary())
			primary.writeSegments(11) // more than wal_keep_size
			primary.archiveAll()
			primary.awaitValue("show wal_keep_size", "128MB")
			primary.exec("checkpoint")
			release := db.closeGate(c.Held, gateFetch)
			c.Start(c.Held)
			return release
		},
		Stored:     stored{"Phase": "recovering"},
		Incomplete: true,
	}}
}

// divergedStates are those of a former primary that has WAL which its successor lacks.
func divergedStates() []state {
	async := []string{"--replication", "async"}
	divergeBehind := func(g gate) func(*statetable.Cell, gatedCluster) func() {
		return func(c *statetable.Cell, db gatedCluster) func() {
			db.of(c.Held).stallReplication()
			db.of(c.Held).exec("insert into t values ('unreplicated')")
			c.OnlyHeld("unreplicated")
			c.Held.Kill()
			c.Write()
			release := db.closeGate(c.Held, g)
			c.Start(c.Held)
			return release
		}
	}
	return []state{{
		Name:   "diverged",
		Create: async,
		From:   statetable.Primary,
		Hold:   divergeBehind(gateLogin),
		Stored: stored{"Phase": "whole", "Primary": false, "Unverified": true},
	}, {
		Name:       "rewinding",
		Create:     async,
		From:       statetable.Primary,
		Hold:       divergeBehind(gateRewind),
		Stored:     stored{"Phase": "partial", "Rewinds": 1},
		Incomplete: true,
	}, {
		Name:   "rewound",
		Create: async,
		From:   statetable.Primary,
		Hold: func(c *statetable.Cell, db gatedCluster) func() {
			c.KeptOn("agent")
			c.Rewound()
			return divergeBehind(gateReceiver)(c, db)
		},
		Stored:     stored{"Phase": "recovering", "Rewinds": 1},
		Incomplete: true,
	}, {
		Name: "superseded",
		From: statetable.Primary,
		Hold: func(c *statetable.Cell, db gatedCluster) func() {
			c.Supersede()
			release := db.closeGate(c.Held, gateClone)
			c.Start(c.Held)
			return release
		},
		Stored: stored{"Phase": "whole", "Superseded": true},
	}}
}

// A gate holds back one step of a copy, for as long as a file of that name exists on its machine. The steps are those
// of the real programs.
type gate string

const (
	gateClone    gate = "hold-pg_basebackup"
	gateRewind   gate = "hold-pg_rewind"
	gateFetch    gate = "hold-fetch"    // of a segment from the archive, once the copy has found it there
	gateReceiver gate = "hold-receiver" // the WAL receiver cannot connect
	gateLogin    gate = "hold-login"    // the agent cannot log in to the primary
)

// gatedCluster implements statetable.Database.
type gatedCluster struct{ cluster *cluster }

func newGatedCluster(t *testing.T) (*rig.Cluster, gatedCluster) {
	t.Parallel()
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.installGates()
	}
	return c.Cluster, gatedCluster{c}
}

// installGates gives the machine its own bin_dir, in which scripts replace some programs.
func (m *machine) installGates() {
	c, bin := m.cluster, m.Path("bin")
	c.Must(os.Mkdir(bin, 0o755))
	programs, err := os.ReadDir(*binDir)
	c.Must(err)
	for _, p := range programs {
		program := filepath.Join(*binDir, p.Name())
		var before string
		switch p.Name() {
		case "pg_basebackup", "pg_rewind":
			before = m.waitAt(gate("hold-" + p.Name()))
		case "postgres": // libpq reads the file for each connection, and fails if it lacks the service
			before = "export PGSERVICE=receiver PGSERVICEFILE=" + m.Path("services")
		default:
			c.Must(os.Symlink(program, filepath.Join(bin, p.Name())))
			continue
		}
		script := fmt.Sprintf("#!/bin/sh\n%s\nexec %s \"$@\"\n", before, program)
		c.Must(os.WriteFile(filepath.Join(bin, p.Name()), []byte(script), 0o755))
	}
	m.Write("services", "[receiver]\n")
	m.config["bin_dir"], m.config["wal_directory"] = bin, m.Path("wal-volume")
}

// addArchive gives the machines a repository, and lets them keep little WAL.
func (db gatedCluster) addArchive() {
	for _, m := range db.cluster.machines {
		m.parameters["wal_keep_size"], m.parameters["max_slot_wal_keep_size"] = "0", "64MB"
		withCommands(m)
		commands := m.config["backup"].(map[string]any)["commands"].(map[string]string)
		commands["fetch"] = fmt.Sprintf("case %%p in *fetched*) %s; esac; %s", m.waitAt(gateFetch), commands["fetch"])
	}
}

// addTablespace gives each machine a volume at the same path, on which Create puts the table.
func (db gatedCluster) addTablespace() {
	for _, m := range db.cluster.machines {
		withTablespaceVolume(m)
	}
}

func (m *machine) waitAt(g gate) string {
	return fmt.Sprintf("while test -e %s; do sleep 0.2; done", m.Path(string(g)))
}

func (db gatedCluster) closeGate(m *rig.Machine, g gate) (open func()) {
	file, closed, opened := string(g), "", ""
	switch g {
	case gateReceiver:
		file, opened = "services", "[receiver]\n"
	case gateLogin:
		file, closed, opened = "password", "wrong\n", password+"\n"
	}
	m.Write(file, closed)
	return func() {
		if opened != "" {
			m.Write(file, opened)
		} else {
			db.cluster.Must(os.Remove(m.Path(file)))
		}
	}
}

func (db gatedCluster) of(m *rig.Machine) *machine {
	return db.cluster.machines[slices.Index(db.cluster.Machines, m)]
}

func (db gatedCluster) Add() *rig.Machine {
	m := db.cluster.add()
	m.installGates()
	return m.Machine
}

func (db gatedCluster) Start(m *rig.Machine) { db.of(m).start() }

func (db gatedCluster) Create(args ...string) {
	db.cluster.create(args...)
	primary := db.cluster.primary()
	primary.exec("create table t (v text)")
	if primary.mount != "" {
		db.cluster.healthy().awaitValue("create tablespace fast location '"+primary.mount+"/fast'", "")
		primary.exec("alter table t set tablespace fast")
	}
}

// Write waits for a standby even in an asynchronous group.
func (db gatedCluster) Write(ctx context.Context, primary *rig.Machine, row string) error {
	conn, err := pgx.Connect(ctx, db.of(primary).conninfo(0))
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	if _, err := conn.Exec(ctx, "insert into t values ($1)", row); err != nil {
		return err
	}
	var lsn string
	if err := conn.QueryRow(ctx, "select pg_current_wal_flush_lsn()::text").Scan(&lsn); err != nil {
		return err
	}
	const isReplicated = "select count(*) > 0 from pg_stat_replication where flush_lsn >= $1::pg_lsn"
	for done := false; err == nil && !done; {
		err = conn.QueryRow(ctx, isReplicated+" having pg_sleep(0.01) is not null", lsn).Scan(&done)
	}
	return err
}

func (db gatedCluster) Rows(ctx context.Context, primary *rig.Machine) ([]string, error) {
	rows, isPrimary, err := tableT(db).Read(ctx, primary, nil /* rows */)
	if err == nil && !isPrimary {
		err = errors.New("the server is a standby")
	}
	return rows, err
}

func formatData(m *rig.Machine) error { return giveToServers(m.Path("data-volume")) }

// formatWAL creates the file by which the agent tells the volume from its mount point.
func formatWAL(m *rig.Machine) error {
	return errors.Join(os.WriteFile(m.Path("wal-volume/.cairn-wal"), nil, 0o600), giveToServers(m.Path("wal-volume")))
}

func formatTablespace(m *rig.Machine) error {
	return errors.Join(os.Mkdir(m.Path("volume/fast"), 0o700), giveToServers(m.Path("volume")))
}

func formatAgentDirectory(m *rig.Machine) error {
	return errors.Join(os.Mkdir(m.Path("pg/0"), 0o700), os.Symlink(m.Path("data-volume/data"), m.Path("pg/0/data")),
		giveToServers(m.Path("pg")))
}

func giveToServers(dir string) error {
	_, err := rig.Output(exec.Command("chown", "-R", superuser(), dir))
	return err
}
