//go:build servers

package valkey_test

import (
	"context"
	"errors"
	"os"
	"slices"
	"syscall"
	"testing"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/internal/rig/statetable"
)

// TestStates holds a copy in each state of the kit's ledger, and lets each event of package statetable happen to it.
//
// CI runs the cells that have found a bug, and each kind of event at least once.
//
//test:ci crashed/kill-primary superseded/late-data diverged/recover last-copy/roll-back-data lagging/hand-over
func TestStates(t *testing.T) {
	statetable.Table[journaledCluster]{
		New:       newJournaledCluster,
		Shard:     "valkey/0",
		StateFile: "valkey/0/state.json",
		Volumes: []statetable.Volume{
			{Name: "data", Dir: "data-volume", Format: formatData, HasRows: true, MountsOnline: true},
			{Name: "agent", Dir: "valkey", Format: formatAgentDirectory},
		},
		States: slices.Concat(wholeStates(), incompleteStates(), divergedStates()),
	}.Run(t)
}

type (
	state  = statetable.State[journaledCluster]
	stored = map[string]any
)

func wholeStates() []state {
	whole := stored{"exists": true, "new": false, "rolled_back": false, "unverified": false}
	return []state{{
		Name:   "primary",
		From:   statetable.Primary,
		Hold:   func(*statetable.Cell, journaledCluster) func() { return nil },
		Stored: stored{"new": false, "unverified": true},
	}, {
		Name:   "standby",
		Hold:   func(*statetable.Cell, journaledCluster) func() { return nil },
		Stored: whole,
	}, {
		Name: "lagging",
		Hold: func(c *statetable.Cell, db journaledCluster) func() {
			m := db.of(c.Held)
			m.agent("cli", "--", "config", "set", "primaryauth", "wrong")
			m.agent("cli", "--", "client", "kill", "type", "primary")
			return func() { _, _ = m.tryAgent("cli", "--", "config", "set", "primaryauth", password) } // or it restarts
		},
		Stored: whole,
	}, {
		Name:   "paused",
		Hold:   func(c *statetable.Cell, _ journaledCluster) func() { return c.Pause() },
		Stored: stored{"paused": true},
		Paused: true,
	}, {
		Name: "last-copy",
		Hold: func(c *statetable.Cell, _ journaledCluster) func() {
			rows, release := c.LeaveLastCopy()
			c.MaySetAside(rows...) // two of three machines have failed
			return release
		},
		Stored:     whole,
		Leaderless: true,
	}}
}

func incompleteStates() []state {
	return []state{{
		Name: "new",
		From: statetable.Spare,
		Hold: func(c *statetable.Cell, db journaledCluster) func() {
			release := db.delayFullCopies(c)
			c.MoveToHeld()
			return release
		},
		Stored:     stored{"new": true},
		Incomplete: true,
	}, {
		Name: "crashed",
		Hold: func(c *statetable.Cell, db journaledCluster) func() {
			c.Held.Kill()
			release := db.delayFullCopies(c)
			c.Start(c.Held)
			return release
		},
		Stored: stored{"rolled_back": true},
		Lost:   true,
	}, {
		Name: "emptied",
		Hold: func(c *statetable.Cell, db journaledCluster) func() {
			c.Held.Kill()
			c.EmptyData()
			release := db.delayFullCopies(c)
			c.Start(c.Held)
			return release
		},
		Stored:     stored{"rolled_back": true},
		Incomplete: true,
		Lost:       true,
	}}
}

// divergedStates are those of a former primary that has a write which its successor lacks.
func divergedStates() []state {
	return []state{{
		Name: "diverged",
		From: statetable.Primary,
		Hold: func(c *statetable.Cell, db journaledCluster) func() {
			m := db.of(c.Held)
			m.agent("cli", "--", "acl", "setuser", replicationUserOf(m), "off")
			m.agent("cli", "--", "client", "kill", "type", "replica")
			db.cluster.do("SET", "unreplicated", "yes")
			c.OnlyHeld("unreplicated")
			c.Held.Kill()
			c.Write()
			release := m.spoilPassword()
			c.Start(c.Held)
			return release
		},
		Stored: stored{"rolled_back": true, "unverified": true},
		Lost:   true,
	}, {
		Name: "superseded",
		From: statetable.Primary,
		Hold: func(c *statetable.Cell, db journaledCluster) func() {
			c.Supersede()
			release := db.of(c.Held).spoilPassword()
			c.Start(c.Held)
			return release
		},
		Stored: stored{"rolled_back": true, "unverified": true},
		Lost:   true,
	}}
}

// journaledCluster implements statetable.Database. Its servers sync each write, so that their volumes matter.
type journaledCluster struct{ cluster *cluster }

func newJournaledCluster(t *testing.T) (*rig.Cluster, journaledCluster) {
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.syncEachWrite()
	}
	return c.Cluster, journaledCluster{c}
}

func (m *machine) syncEachWrite() {
	m.config["parameters"] = map[string]string{"appendonly": "yes", "appendfsync": "always"}
}

// delayFullCopies makes the other servers wait for an hour before they send all their data to a replica.
func (db journaledCluster) delayFullCopies(c *statetable.Cell) (release func()) {
	set := func(seconds string) (err error) {
		for _, m := range c.Others() {
			_, failed := db.of(m).tryAgent("cli", "--", "config", "set", "repl-diskless-sync-delay", seconds)
			err = errors.Join(err, failed)
		}
		return err
	}
	c.Must(set("3600"))
	return func() { _ = set("0") } // a server that is down forgets the setting
}

// spoilPassword keeps the agent of a machine that is down from logging in to the primary.
func (m *machine) spoilPassword() (repair func()) {
	m.Write("password", "wrong\n")
	return func() {
		m.Write("password", password+"\n")
		m.Signal(rig.Agent, syscall.SIGKILL) // the next agent reads the file
	}
}

func (db journaledCluster) of(m *rig.Machine) *machine {
	return db.cluster.machines[slices.Index(db.cluster.Machines, m)]
}

func (db journaledCluster) Add() *rig.Machine {
	m := db.cluster.add()
	m.syncEachWrite()
	return m.Machine
}

func (db journaledCluster) Start(m *rig.Machine) { db.of(m).start() }

func (db journaledCluster) Create(args ...string) { db.cluster.create(args...) }

func (db journaledCluster) Write(_ context.Context, primary *rig.Machine, row string) error {
	conn, err := db.cluster.dialServer(primary.IP + ":6379")
	if err != nil {
		return err
	}
	defer conn.Close()
	if _, err := conn.Do("SET", row, "yes"); err != nil {
		return err
	}
	const waitMillis = 2000
	synced, err := redis.Ints(conn.Do("WAITAOF", 1, 1, waitMillis))
	if err == nil && slices.Contains(synced, 0) {
		return errors.New("the write is not on two disks")
	}
	return err
}

func (db journaledCluster) Rows(_ context.Context, primary *rig.Machine) ([]string, error) {
	conn, err := db.cluster.dialServer(primary.IP + ":6379")
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	return redis.Strings(conn.Do("KEYS", "*"))
}

func formatData(m *rig.Machine) error { return os.Mkdir(m.Path("data-volume/data"), 0o700) }

func formatAgentDirectory(m *rig.Machine) error {
	return errors.Join(os.Mkdir(m.Path("valkey/0"), 0o700),
		os.Symlink(m.Path("data-volume/data"), m.Path("valkey/0/data")))
}
