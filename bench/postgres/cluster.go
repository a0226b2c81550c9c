package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/bench/netns"
)

const (
	servers = 3 // the first machines of a cluster run PostgreSQL, further ones only hold metadata

	patience     = 2 * time.Minute // for any wait: several times Patroni's slowest recovery
	checkTimeout = 10 * time.Second
)

// manager runs PostgreSQL on the machines of a cluster.
type manager interface {
	// machines returns the size of the cluster.
	machines() int
	// create configures and boots all machines.
	create(context.Context) error
	// boot starts the programs of a machine.
	boot(i int) error
	// roles returns an error unless the manager considers the cluster healthy.
	roles(context.Context) (roles, error)
	// switchOver makes the successor the primary, and waits for that.
	switchOver(context.Context, roles) error
	// metadataMajority returns machines without PostgreSQL that are a majority of the metadata's voters in a healthy cluster.
	metadataMajority() []int
	// dataDir returns PostgreSQL's data directory on a machine.
	dataDir(i int) string
}

// roles are the machines of the primary, and of a standby that may take over.
type roles struct{ primary, successor int }

// cluster is a set of machines, their manager and their client.
type cluster struct {
	netns.Network
	dir     string
	manager manager
	load    *load
}

func (c *cluster) String() string { return filepath.Base(c.dir) }

func machineName(i int) string { return "m" + strconv.Itoa(i+1) }

// path returns the path of a file on a machine.
func (c *cluster) path(i int, name string) string { return filepath.Join(c.dir, machineName(i), name) }

// start creates the nth cluster, and starts its client. Call stop after an error too.
func (c *cluster) start(ctx context.Context, n int) error {
	c.Network = netns.Network{Name: fmt.Sprint("c", n), Subnet: fmt.Sprint("10.215.", n), Machines: c.manager.machines()}
	err := c.Create()
	for i := range c.Machines {
		err = errors.Join(err, os.MkdirAll(c.path(i, ""), 0o755))
	}
	if err != nil {
		return err
	}
	if err := c.manager.create(ctx); err != nil {
		return err
	}
	err = poll(ctx, "the table", func(ctx context.Context) error {
		r, err := c.health(ctx)
		if err == nil {
			_, err = c.query(ctx, r.primary, "CREATE TABLE IF NOT EXISTS writes (id bigint)")
		}
		return err
	})
	if err == nil {
		c.load = startLoad(ctx, c)
	}
	return err
}

// stop ends the client and all processes. The sandbox removes the rest.
func (c *cluster) stop() (err error) {
	if c.load != nil {
		c.load.stop()
	}
	for i := range c.Machines {
		err = errors.Join(err, c.signal(i, syscall.SIGKILL))
	}
	return err
}

// spawn starts a program on a machine, and appends its output to a log.
func (c *cluster) spawn(i int, log string, command ...string) error {
	out, err := os.OpenFile(c.path(i, log), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	defer func() { _ = out.Close() }() // the child has its own descriptor
	cmd := c.Command(i, command...)
	cmd.Dir, cmd.Stdout, cmd.Stderr = c.path(i, ""), out, out
	if err := cmd.Start(); err != nil {
		return err
	}
	go func() { _ = cmd.Wait() }() // an unexpected exit shows as an unhealthy cluster
	return nil
}

// signal sends a signal to all processes of a machine, including those that are forked meanwhile.
func (c *cluster) signal(i int, sig syscall.Signal) error {
	for sent := map[int]bool{}; ; {
		pids, err := c.Pids(i)
		if pids = slices.DeleteFunc(pids, func(pid int) bool { return sent[pid] }); len(pids) == 0 {
			return err
		}
		for _, pid := range pids {
			_ = syscall.Kill(pid, sig) // it may have ended
			sent[pid] = true
		}
	}
}

// killServer kills only the postmaster of a machine.
func (c *cluster) killServer(i int) error {
	file := filepath.Join(c.manager.dataDir(i), "postmaster.pid")
	data, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	line, _, _ := strings.Cut(string(data), "\n")
	pid, err := strconv.Atoi(line)
	if err != nil || pid <= 0 { // negative in single-user mode
		return fmt.Errorf("%s: %q is not the pid of a postmaster", file, line)
	}
	return syscall.Kill(pid, syscall.SIGKILL)
}

// health returns an error unless the manager reports no problem, and both standbys stream from its primary.
func (c *cluster) health(ctx context.Context) (roles, error) {
	r, err := c.manager.roles(ctx)
	if err != nil {
		return r, err
	}
	standbys, err := c.query(ctx, r.primary, "SELECT pid FROM pg_stat_replication WHERE state = 'streaming' AND replay_lsn IS NOT NULL AND NOT pg_is_in_recovery()")
	if err == nil && len(standbys) != servers-1 {
		err = fmt.Errorf("%d standbys stream from %s, want %d", len(standbys), machineName(r.primary), servers-1)
	}
	return r, err
}

func (c *cluster) awaitHealth(ctx context.Context) (r roles, err error) {
	err = poll(ctx, "a healthy cluster", func(ctx context.Context) (err error) {
		r, err = c.health(ctx)
		return err
	})
	return r, err
}

// rejoin waits until the cluster is healthy. After a time limit it restarts the machine that had the fault, as an operator would.
func (c *cluster) rejoin(ctx context.Context, i int, limit time.Duration) (restarted bool, err error) {
	limited, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	if _, err = c.awaitHealth(limited); err == nil || ctx.Err() != nil {
		return false, err
	}
	log.Printf("%-16s restarting %s: %v", c, machineName(i), err)
	if err = errors.Join(c.signal(i, syscall.SIGKILL), c.manager.boot(i)); err == nil {
		_, err = c.awaitHealth(ctx)
	}
	return true, err
}

// countMissing returns the number of acknowledged writes that were lost since the previous call.
func (c *cluster) countMissing(ctx context.Context) (missing int, err error) {
	err = poll(ctx, "the stored rows", func(ctx context.Context) error {
		r, err := c.health(ctx)
		if err != nil {
			return err
		}
		before := time.Now()
		stored, err := c.query(ctx, r.primary, "SELECT id FROM writes WHERE NOT pg_is_in_recovery()")
		if err == nil && len(stored) == 0 {
			err = fmt.Errorf("%s is a standby, or has no rows", machineName(r.primary))
		}
		if err == nil {
			missing = c.load.markMissing(stored, before)
		}
		return err
	})
	return missing, err
}

// connect opens a session that does not log errors, because a standby refuses every insert.
func (c *cluster) connect(ctx context.Context, i int) (*pgx.Conn, error) {
	return pgx.Connect(ctx, "host="+c.Address(i)+" port=5432 user=postgres dbname=postgres sslmode=disable log_min_messages=fatal")
}

// query runs a statement that returns at most one column of integers.
func (c *cluster) query(ctx context.Context, i int, sql string) ([]int64, error) {
	conn, err := c.connect(ctx, i)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close(ctx) }() // the response was received
	rows, _ := conn.Query(ctx, sql)        // CollectRows returns the error
	return pgx.CollectRows(rows, pgx.RowTo[int64])
}

// poll repeats a check until it succeeds. Its pauses grow, to leave the CPU to other clusters.
func poll(ctx context.Context, what string, check func(context.Context) error) error {
	for start := time.Now(); ; {
		attempt, cancel := context.WithTimeout(ctx, checkTimeout)
		err := check(attempt)
		if cancel(); err == nil {
			return nil
		}
		waited := time.Since(start)
		if waited > patience || sleep(ctx, min(250*time.Millisecond+waited/5, 2*time.Second)) != nil {
			return fmt.Errorf("waited %s for %s: %w", waited.Round(time.Second), what, err)
		}
	}
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
