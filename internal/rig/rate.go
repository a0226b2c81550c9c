package rig

import (
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

// This file has the checks of the rate at which a new copy receives its data, which all databases share.

// Transfer is a running transfer of data to a new copy.
type Transfer struct {
	Cluster *Cluster
	// Received returns the bytes that have arrived, or an error if the transfer does not run.
	Received func() (int64, error)
}

var largeLag = regexp.MustCompile(`"lag\w*": *(\d{8,})`)

// AwaitStart returns when the first bytes have arrived.
func (t Transfer) AwaitStart() {
	t.Cluster.Helper()
	t.Cluster.Await("the transfer", func() error {
		bytes, err := t.Received()
		if err == nil && bytes == 0 {
			return errors.New("nothing has arrived")
		}
		return err
	})
}

// AwaitRate returns after a window of time in which the rate was between two values, in MiB per second. It fails the
// test if the transfer ends first.
func (t Transfer) AwaitRate(lowest, highest float64) {
	c := t.Cluster
	c.Helper()
	type reading struct {
		at    time.Time
		bytes int64
	}
	var readings []reading
	what := fmt.Sprintf("a rate from %g to %g MiB/s", lowest, highest)
	c.Await(what, func() error {
		bytes, err := t.Received()
		if err != nil {
			c.Fatalf("waiting for %s: the transfer has ended: %v", what, err)
		}
		readings = append(readings, reading{time.Now(), bytes})
		for len(readings) > 1 && time.Since(readings[1].at) >= rateWindow {
			readings = readings[1:]
		}
		took := time.Since(readings[0].at)
		rate := float64(bytes-readings[0].bytes) / (1 << 20) / took.Seconds()
		if took < rateWindow || rate < lowest || rate > highest {
			return fmt.Errorf("got %.2f MiB/s in %s", rate, took)
		}
		c.Logf("%.2f MiB/s in %s, after %d MiB", rate, took.Round(time.Millisecond), bytes>>20)
		return nil
	})
}

// AwaitProgress returns when Cairn has shown the lag of the new copy fall twice. Without that progress, it would take a
// slow transfer for a stalled one.
func (t Transfer) AwaitProgress() {
	c := t.Cluster
	c.Helper()
	var lags []int
	c.Await("a lag that falls", func() error {
		out, err := c.Try("shard", "show", c.cfg.Shard, "-o", "json")
		if match := largeLag.FindStringSubmatch(out); match != nil {
			bytes, _ := strconv.Atoi(match[1]) // it has only digits
			if len(lags) == 0 || bytes>>20 < lags[len(lags)-1] {
				lags = append(lags, bytes>>20)
			}
		}
		if len(lags) < 3 {
			return errors.Join(fmt.Errorf("got %v MiB", lags), err)
		}
		return nil
	})
}

// WantSlowerForClients checks that a transfer gives way to the clients of its source, and then speeds up again. request
// sends one request, which must take 50 ms or more if slow is set. start begins a transfer of at least 128 MiB.
func (t Transfer) WantSlowerForClients(request func(slow bool), start func()) {
	c := t.Cluster
	c.Helper()
	c.Cairn("policy", "set", "snapshot_rate=8MiB", "pause_latency=2000%") // a busy machine must not count as harm
	var suffer, stopped atomic.Bool
	var requests atomic.Int64
	var client sync.WaitGroup
	client.Go(func() {
		for !stopped.Load() && Sleep(c.Context(), 10*time.Millisecond) {
			request(suffer.Load())
			requests.Add(1)
		}
	})
	defer client.Wait()
	defer stopped.Store(true)
	c.Await("the normal load", func() error {
		if n := requests.Load(); n < 400 { // at least four seconds, from which the node learns the normal latency
			return fmt.Errorf("got %d requests", n)
		}
		return nil
	})
	start()
	t.AwaitStart()
	t.AwaitRate(4, 10)
	suffer.Store(true)
	t.AwaitRate(0.1, 2)
	suffer.Store(false)
	t.AwaitRate(3, 10)
}
