package main

import (
	"context"
	"syscall"
	"time"
)

// metadataFault is the name of the fault that runs once, on a cluster of its own.
const metadataFault = "metadata"

// fault is an event in a healthy cluster. The measurement ends when writes succeed after inject has returned; heal follows it.
type fault struct {
	name         string
	inject, heal action
}

// action changes a cluster, given the machine of the primary before the fault.
type action func(ctx context.Context, c *cluster, primary int) error

func faults(outage time.Duration, cpuHogs int) []fault {
	onPrimary := func(do func(*cluster, int) error) action {
		return func(_ context.Context, c *cluster, i int) error { return do(c, i) }
	}
	signal := func(sig syscall.Signal) action {
		return func(_ context.Context, c *cluster, i int) error { return c.signal(i, sig) }
	}
	nothing := func(context.Context, *cluster, int) error { return nil }
	return []fault{
		{"kill-server", onPrimary((*cluster).killServer), nothing},
		{"kill", signal(syscall.SIGKILL), func(_ context.Context, c *cluster, i int) error { return c.manager.boot(i) }},
		{"pause", signal(syscall.SIGSTOP), signal(syscall.SIGCONT)},
		{"cut", onPrimary((*cluster).Cut), onPrimary((*cluster).Connect)},
		{"brief-pause", pauseMachine, nothing},
		{"pause-manager", pauseManagers(true), nothing},
		{"pause-others", pauseManagers(false), nothing},
		{"overload", overload(outage, cpuHogs), nothing},
		{"switchover", switchOver, nothing},
		{metadataFault, func(ctx context.Context, c *cluster, _ int) error { return loseMetadata(ctx, c, outage) }, nothing},
	}
}

func switchOver(ctx context.Context, c *cluster, _ int) error {
	r, err := c.awaitHealth(ctx)
	if err != nil {
		return err
	}
	return c.manager.switchOver(ctx, r)
}

// loseMetadata kills a majority of the metadata's voters for a time. It includes their return, which may interrupt writes too.
func loseMetadata(ctx context.Context, c *cluster, outage time.Duration) error {
	lost := c.manager.metadataMajority()
	for _, i := range lost {
		if err := c.signal(i, syscall.SIGKILL); err != nil {
			return err
		}
	}
	if err := sleep(ctx, outage); err != nil {
		return err
	}
	for _, i := range lost {
		if err := c.manager.boot(i); err != nil {
			return err
		}
	}
	_, err := c.awaitHealth(ctx)
	return err
}
