package postgres

import (
	"context"
	"errors"
	"os"
	"time"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/internal/loopdisk"
)

// This file has the faults in which a failover does more harm than waiting.

const (
	// freezeTime is the longest freeze that Cairn promises to outlast. lagTime is the age of the stale standbys.
	freezeTime, lagTime = 25 * time.Second, 25 * time.Second
	// managerDownTime lets Patroni's default lease expire, and a standby take over.
	managerDownTime = 40 * time.Second
	// longStatement blocks all logins, as VACUUM FULL of that catalog would. Other statements block only one session.
	longStatement  = "BEGIN; LOCK pg_authid; SELECT pg_sleep(12); COMMIT"
	longStatements = 3
	volumeBytes    = 2 << 30
)

func needsVolumes(fault string) bool { return fault == "freeze" || fault == "freeze-all" }

// volume returns the file system with all files of a machine, including the store of a Cairn node.
func (db *database) volume(i int) loopdisk.Disk {
	return loopdisk.Disk{Dir: db.path(i, ""), Scratch: db.path(i, "") + ".device"}
}

// mountVolume gives a machine a separate file system, if the database's faults need that.
func (db *database) mountVolume(i int) error {
	if !db.hasVolumes {
		return nil
	}
	db.mounted = append(db.mounted, db.volume(i))
	return errors.Join(os.MkdirAll(db.volume(i).Scratch, 0o755), db.volume(i).Mount(volumeBytes))
}

func (db *database) removeVolumes() (err error) {
	for _, volume := range db.mounted {
		err = errors.Join(err, volume.Unmount(), os.RemoveAll(volume.Scratch))
	}
	db.mounted = nil
	return err
}

func (db *database) freeze(ctx context.Context, machines ...int) (err error) {
	for _, i := range machines {
		thaw, freezeErr := db.volume(i).Freeze()
		if freezeErr != nil {
			return freezeErr
		}
		defer func() { err = errors.Join(err, thaw()) }()
	}
	return load.Sleep(ctx, freezeTime)
}

// leaveStaleStandbys cuts the standbys off from the primary's server, and later kills only that server's manager.
func (db *database) leaveStaleStandbys(ctx context.Context, primary int) error {
	changeRules := func(verb string) (err error) {
		for _, standby := range []int{(primary + 1) % servers, (primary + 2) % servers} {
			for _, rule := range []struct {
				from, to int
				port     string
			}{{standby, primary, "dport"}, {primary, standby, "sport"}} {
				args := db.machines[rule.from].Command("ip", "rule", verb, "to", db.machines[rule.to].IP,
					"ipproto", "tcp", rule.port, "5432", "blackhole").Args
				err = errors.Join(err, cluster.Run(ctx, args[0], args[1:]...))
			}
		}
		return err
	}
	if err := errors.Join(changeRules("add"), load.Sleep(ctx, lagTime)); err != nil {
		return err
	}
	db.manager.process(primary).Kill()
	return errors.Join(load.Sleep(ctx, managerDownTime), changeRules("del"), db.manager.boot(primary))
}

// repeatLongStatement sends the statement to whichever server is the primary, as a client that retries does.
func (db *database) repeatLongStatement(ctx context.Context) error {
	for range longStatements {
		err := poll(ctx, func(attempt context.Context) error {
			conn, err := db.connect(attempt, db.writers.primary())
			if err != nil {
				return err
			}
			defer conn.Close(ctx)
			_, _ = conn.Exec(ctx, longStatement) // the trial counts a failover as a lost session
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}
