package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"syscall"
	"time"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
)

const (
	// writesBeforeFault is enough for the writers to have left their idle pause.
	writesBeforeFault = 20
	// writesAfterFault ends a measurement. It is more than a failing primary completes.
	writesAfterFault = 100
	// rejoinTimeout, plus three periods of the manager, is the time that a former primary has to become a standby.
	rejoinTimeout = 20 * time.Second
	// settleTime separates trials. For some seconds after a change of leader or a health check, Cairn detects failures
	// later or earlier than usual.
	settleTime = 6 * time.Second
)

// trial injects a fault, waits until writes succeed again, heals the fault, and looks for missing writes.
func (b *benchmark) trial(ctx context.Context, db *database, fault string) error {
	if err := load.Sleep(ctx, rand.N(db.period)); err != nil {
		return err
	}
	db.writers.measuring.Store(true)
	if err := db.writers.await(ctx, writesBeforeFault); err != nil {
		return err
	}
	primary := db.writers.primary()
	session, endSession := context.WithCancel(ctx)
	defer endSession()
	sessionFailed, sessionErr := db.holdSession(session, primary)
	cpuBefore, cpuErr := cluster.MachineCPUSeconds()
	if err := errors.Join(sessionErr, cpuErr); err != nil {
		return err
	}

	log.Printf("%s: injecting %s; the primary is %s", db, fault, machineName(primary))
	start := time.Now()
	if err := b.inject(ctx, db, fault, primary); err != nil {
		return err
	}
	writeErr := db.writers.await(ctx, writesAfterFault)
	cpuAfter, cpuErr := cluster.MachineCPUSeconds()
	if err := errors.Join(writeErr, cpuErr); err != nil {
		return err
	}
	endSession()
	db.writers.measuring.Store(false)

	b.mu.Lock()
	out := b.table.NewBlock(fault, db.name)
	b.mu.Unlock()
	defer log.Print(out)
	out.Add("without writes, s", db.writers.longestGapSince(start).Seconds())
	out.Add("busy cores", (cpuAfter-cpuBefore)/time.Since(start).Seconds())
	out.CountIf("sessions lost", <-sessionFailed || db.writers.primary() != primary)
	err := db.recoverFrom(ctx, fault, primary, out)
	out.CountIf("failed recoveries", err != nil)
	return err
}

// holdSession writes in one session without a timeout, as an application would, until ctx ends. The channel then
// reports whether a statement has failed.
func (db *database) holdSession(ctx context.Context, primary int) (<-chan bool, error) {
	conn, err := db.connect(ctx, primary)
	if err != nil {
		return nil, err
	}
	failed := make(chan bool, 1)
	go func() {
		defer conn.Close(ctx)
		for err == nil && load.Sleep(ctx, idlePause) == nil {
			_, err = conn.Exec(ctx, "INSERT INTO writes VALUES (0)")
		}
		failed <- ctx.Err() == nil
	}()
	return failed, nil
}

// recoverFrom heals a fault. If the former primary does not rejoin, it restarts that machine, as an operator would.
func (db *database) recoverFrom(ctx context.Context, fault string, formerPrimary int, out *report.Block) error {
	start := time.Now()
	if err := db.heal(ctx, fault, formerPrimary); err != nil {
		return err
	}
	rejoining, cancel := context.WithTimeout(ctx, rejoinTimeout+3*db.period)
	defer cancel()
	_, err := db.awaitHealth(rejoining)
	mustRestart := err != nil && ctx.Err() == nil
	out.CountIf("machine restarts", mustRestart)
	if mustRestart {
		log.Printf("%s: restarting %s: %v", db, machineName(formerPrimary), err)
		err = errors.Join(db.machines[formerPrimary].Signal(ctx, syscall.SIGKILL), db.manager.boot(formerPrimary))
	}
	if err != nil {
		return err
	}
	if err := poll(ctx, func(ctx context.Context) error { return db.countMissing(ctx, out) }); err != nil {
		return err
	}
	err = errors.Join(load.Sleep(ctx, settleTime), db.writers.await(ctx, 1))
	out.Add("longest gap while healing, s", db.writers.longestGapSince(start).Seconds())
	return err
}

// countMissing records the number of acknowledged writes that were lost since the previous call.
func (db *database) countMissing(ctx context.Context, out *report.Block) error {
	current, err := db.health(ctx)
	if err != nil {
		return err
	}
	queriedAt := time.Now()
	stored, err := db.query(ctx, current.primary, "SELECT id FROM writes WHERE NOT pg_is_in_recovery()")
	if err != nil || len(stored) == 0 {
		return cmp.Or(err, fmt.Errorf("%s is a standby, or has no rows", machineName(current.primary)))
	}
	out.Count("missing writes", db.writers.markMissing(stored, queriedAt))
	return nil
}
