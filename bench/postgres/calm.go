package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"
	"slices"
	"sync"
	"syscall"
	"time"
)

// This file has the disturbances that should cause no failover.

// briefPause is below the default failover_after, and far above the length of a lease.
const briefPause = 4 * time.Second

// pauseManagers pauses the process of Cairn's node or of Patroni, either on the primary's machine or on the others.
func pauseManagers(ofPrimary bool) action {
	return func(ctx context.Context, c *cluster, primary int) error {
		for i := range servers {
			pids, err := c.Pids(i)
			if err != nil {
				return err
			}
			for _, pid := range pids {
				name, _ := os.ReadFile(fmt.Sprintf("/proc/%d/comm", pid)) // it may have ended
				if (i == primary) == ofPrimary && slices.Contains([]string{"cairn\n", "patroni\n"}, string(name)) {
					_ = syscall.Kill(pid, syscall.SIGSTOP)
					defer syscall.Kill(pid, syscall.SIGCONT)
				}
			}
		}
		return sleep(ctx, briefPause)
	}
}

func pauseMachine(ctx context.Context, c *cluster, primary int) error {
	return errors.Join(c.signal(primary, syscall.SIGSTOP), sleep(ctx, briefPause), c.signal(primary, syscall.SIGCONT))
}

// overload runs pgbench on the primary, beside processes that use the CPU, and one that writes to the same disk.
func overload(length time.Duration, cpuHogs int) action {
	return func(ctx context.Context, c *cluster, primary int) error {
		server := []string{"--host", c.Address(primary), "--username", "postgres", "postgres"}
		if _, err := output(ctx, "pgbench", append(server, "--initialize", "--quiet")...); err != nil {
			return err
		}
		ctx, stop := context.WithCancel(ctx)
		var hogs sync.WaitGroup
		defer hogs.Wait()
		defer stop()
		for range cpuHogs {
			hogs.Go(func() { _ = exec.CommandContext(ctx, "sha256sum", "/dev/zero").Run() })
		}
		hogs.Go(func() {
			for sleep(ctx, time.Second) == nil {
				_, _ = output(ctx, "dd", "if=/dev/zero", "of="+c.path(primary, "hog"), "bs=1M", "count=128", "conv=fsync")
			}
		})
		c.load.measure(false)
		defer c.load.measure(true)
		args := append(server, "--client=4", "--rate=20", fmt.Sprint("--time=", int(length.Seconds())))
		out, err := exec.CommandContext(ctx, "pgbench", args...).CombinedOutput()
		load, _ := os.ReadFile("/proc/loadavg")
		log.Printf("%-16s pgbench ended with error %v at a load of %s%s", c, err, load, out)
		return nil // the trial counts a session that has ended
	}
}

// holdSession writes in one session without a time-out, as an application would. The returned function ends it, and
// reports whether all statements have succeeded.
func (c *cluster) holdSession(ctx context.Context, primary int) (survived func() bool) {
	ctx, stop := context.WithCancel(ctx)
	failed := make(chan bool, 1)
	conn, err := c.connect(ctx, primary)
	go func() {
		for err == nil && sleep(ctx, idlePause) == nil {
			_, err = conn.Exec(ctx, "INSERT INTO writes VALUES (0)")
		}
		if failed <- ctx.Err() == nil; conn != nil {
			_ = conn.Close(ctx) // no response is expected
		}
	}()
	return func() bool {
		stop()
		return !<-failed && c.load.primary() == primary
	}
}
