package e2e

import (
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"regexp"
	"strconv"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/internal/nodepb"
)

// Values of the largest size and a slow disk slow other clients down, but stop none, and no node outgrows a small
// machine.
func TestLargeValuesAndSlowDisk(t *testing.T) {
	const memoryLimit, valueBytes, values = 512 << 20, 1500 << 10, 120
	c := startCluster(t, 3, "--unsafe-testing")
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	leader, slow := c.leader(), c.procs[0]
	if slow == leader {
		slow = c.procs[1]
	}
	setDisk := func(d *nodepb.Disk) {
		if _, err := nodepb.NewFaultsClient(dialRaw(t, slow.addr)).SetFaults(ctx,
			&nodepb.SetFaultsRequest{Disk: d}); err != nil {
			t.Fatal(err)
		}
	}
	small, cl := startLoad(c, "small", 8, leader.addr), c.client(leader.addr)
	small.waitWrites(c, 200)
	setDisk(&nodepb.Disk{SlowMicros: 20_000})
	value := make([]byte, valueBytes)
	rand.Read(value)
	before, began := small.writes.Load(), time.Now()
	var large errgroup.Group
	large.SetLimit(4)
	for i := range values {
		large.Go(func() error {
			for { // a put may time out on a busy machine
				if _, err := cl.Put(ctx, fmt.Sprint("large/", i%10), string(value)); err == nil || ctx.Err() != nil {
					return err
				}
			}
		})
	}
	if err := large.Wait(); err != nil {
		t.Fatal(err)
	}
	during := small.writes.Load() - before
	t.Logf("%d small puts beside %d large ones in %v; %d failed", during, values, time.Since(began), small.fails.Load())
	if during < values/2 {
		t.Errorf("got %d small puts beside %d large ones: they starve", during, values)
	}
	setDisk(nil)
	small.end()
	for _, p := range c.procs {
		peak := p.peakMemory()
		t.Logf("%s: peak of %d MiB", p.name, peak>>20)
		if peak > memoryLimit {
			t.Errorf("%s used %d MiB, want at most %d", p.name, peak>>20, memoryLimit>>20)
		}
		p.kill()
	}
	for _, p := range c.procs { // their logs have passed through many reused segments
		p.start()
	}
	c.waitReplicated(3)
	for _, p := range c.procs {
		through := c.client(p.addr)
		// The slow node may need a snapshot.
		c.eventually(2*time.Minute, func() error { _, err := through.Get(ctx, "small"); return err })
		small.verify(c, p.addr)
	}
}

// peakMemory returns the highest resident size of the process so far, in bytes.
func (p *proc) peakMemory() int {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", p.cmd.Process.Pid))
	match := regexp.MustCompile(`VmHWM:\s*(\d+) kB`).FindSubmatch(status)
	if match == nil {
		p.t.Fatalf("%s: no peak memory in its status: %v", p.name, err)
	}
	kib, _ := strconv.Atoi(string(match[1])) // only digits
	return kib << 10
}
