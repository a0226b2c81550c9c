package postgres

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
)

// briefPause is shorter than the default of failover_after, and far longer than a lease.
const briefPause = 4 * time.Second

func defaultFaults() []string {
	return []string{
		"kill-server", "kill", "pause", "cut", "brief-pause", "pause-manager", "pause-others", "switchover", "metadata",
		"stale-standbys", "freeze", "freeze-all", "long-statement",
	}
}

// inject applies a fault to a machine of a healthy database. If the fault has a fixed length, inject returns after its
// end.
func (b *benchmark) inject(ctx context.Context, db *database, fault string, victim int) error {
	machine := db.machines[victim]
	switch fault {
	case "kill-server":
		return killPostmaster(db.manager.dataDir(victim))
	case "kill":
		return machine.Signal(ctx, syscall.SIGKILL)
	case "pause":
		return machine.Signal(ctx, syscall.SIGSTOP)
	case "cut":
		return machine.Disconnect(ctx)
	case "brief-pause":
		return pauseBriefly(ctx, func(sig syscall.Signal) error { return machine.Signal(ctx, sig) })
	case "pause-manager":
		return pauseBriefly(ctx, db.manager.process(victim).Signal)
	case "pause-others":
		first, second := db.manager.process((victim+1)%servers), db.manager.process((victim+2)%servers)
		signalBoth := func(sig syscall.Signal) error { return errors.Join(first.Signal(sig), second.Signal(sig)) }
		return pauseBriefly(ctx, signalBoth)
	case "switchover":
		return db.switchOver(ctx)
	case "metadata":
		return db.loseMetadata(ctx, b.Length)
	case "stale-standbys":
		return db.leaveStaleStandbys(ctx, victim)
	case "freeze":
		return db.freeze(ctx, victim)
	case "freeze-all":
		return db.freeze(ctx, 0, 1, 2)
	case "long-statement":
		return db.repeatLongStatement(ctx)
	case "overload":
		return b.overload(ctx, db, victim)
	}
	return fmt.Errorf("unknown fault %q", fault)
}

// heal ends a fault that outlasts inject.
func (db *database) heal(ctx context.Context, fault string, victim int) error {
	switch fault {
	case "kill":
		return db.manager.boot(victim)
	case "pause":
		return db.machines[victim].Signal(ctx, syscall.SIGCONT)
	case "cut":
		return db.machines[victim].Reconnect(ctx)
	}
	return nil
}

func killPostmaster(dataDir string) error {
	data, err := os.ReadFile(filepath.Join(dataDir, "postmaster.pid"))
	if err != nil {
		return err
	}
	firstLine, _, _ := strings.Cut(string(data), "\n")
	pid, err := strconv.Atoi(firstLine)
	if err != nil || pid <= 0 { // the pid is negative in single-user mode
		return fmt.Errorf("%s: %q is not the pid of a postmaster", dataDir, firstLine)
	}
	return syscall.Kill(pid, syscall.SIGKILL)
}

func pauseBriefly(ctx context.Context, send func(syscall.Signal) error) error {
	return errors.Join(send(syscall.SIGSTOP), load.Sleep(ctx, briefPause), send(syscall.SIGCONT))
}

func (db *database) switchOver(ctx context.Context) error {
	current, err := db.awaitHealth(ctx)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()
	return db.manager.switchOver(ctx, current)
}

// loseMetadata kills a majority of the metadata's voters, and waits for their return, which may interrupt writes too.
func (db *database) loseMetadata(ctx context.Context, outage time.Duration) error {
	metadataStore, majority := db.manager.metadataMajority()
	for _, node := range majority {
		node.Kill()
	}
	err := load.Sleep(ctx, outage)
	for _, node := range majority {
		err = errors.Join(err, metadataStore.Restart(node))
	}
	if err == nil {
		_, err = db.awaitHealth(ctx)
	}
	return err
}

// overload runs pgbench on the primary, beside processes that use the CPU, and one that writes to the same disk.
func (b *benchmark) overload(ctx context.Context, db *database, primary int) error {
	target := []string{"--host", db.machines[primary].IP, "--username", "postgres", "postgres"}
	if err := cluster.Run(ctx, "pgbench", append(target, "--initialize", "--quiet")...); err != nil {
		return err
	}
	ctx, stop := context.WithCancel(ctx)
	var hogs sync.WaitGroup
	defer hogs.Wait()
	defer stop()
	for range b.cpuHogs {
		hogs.Go(func() { _ = cluster.Run(ctx, "sha256sum", "/dev/zero") })
	}
	hogs.Go(func() {
		for load.Sleep(ctx, time.Second) == nil {
			_ = cluster.Run(ctx, "dd", "if=/dev/zero", "of="+db.path(primary, "hog"),
				"bs=1M", "count=128", "conv=fsync")
		}
	})
	db.writers.measuring.Store(false)
	defer db.writers.measuring.Store(true)
	args := append(target, "--client=4", "--rate=20", fmt.Sprint("--time=", int(b.Length.Seconds())))
	output, err := cluster.Output(ctx, "pgbench", args...)
	machine, _ := cluster.DescribeMachine()
	log.Printf("%s: pgbench ended with error %v on %s\n%s", db, err, machine, output)
	return nil // a failure of pgbench is a result, which the trial counts as a lost session
}
