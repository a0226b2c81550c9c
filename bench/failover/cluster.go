package failover

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/cairndb/cairn/bench/peer"
)

// System is a server with additional flags.
type System struct {
	Name string
	peer.System
	Flags []string
}

func client(endpoint string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, DialTimeout: time.Second, Logger: zap.NewNop()})
}

// cluster is three server processes on a host.
type cluster struct {
	host   *host
	system System
	layout peer.Layout
	nodes  [peer.Nodes]*exec.Cmd
	logs   string
}

const readyTimeout = 60 * time.Second

func startCluster(ctx context.Context, h *host, sys System, logs string) (*cluster, error) {
	l, err := h.layout()
	if err != nil {
		return nil, err
	}
	c := &cluster{host: h, system: sys, layout: l, logs: logs}
	for i := range peer.Nodes {
		if err := c.start(i); err != nil {
			return c, err
		}
	}
	return c, c.ready(ctx)
}

// start starts the process of a node in its network namespace.
func (c *cluster) start(i int) error {
	out, err := os.OpenFile(filepath.Join(c.logs, c.system.Name+"-n"+strconv.Itoa(i+1)+".log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	defer func() { _ = out.Close() }() // the child has its own descriptor
	args := c.host.listenBehindRelays(c.system.Args(c.layout, i))
	cmd := c.host.Command(i, slices.Concat([]string{c.system.Binary()}, args, c.system.Flags)...)
	cmd.Stdout, cmd.Stderr = out, out
	cmd.SysProcAttr = peer.KillOnExit()
	c.nodes[i] = cmd
	return cmd.Start()
}

// ready waits until every node serves and the cluster has a leader.
func (c *cluster) ready(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	ticker := time.NewTicker(100 * time.Millisecond)
	defer ticker.Stop()
	for {
		err := c.system.Ready(ctx, c.layout)
		if err == nil {
			if _, err = c.system.Leader(ctx, c.layout); err == nil {
				return nil
			}
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%s is not ready after %s: %w", c.system.Name, readyTimeout, err)
		case <-ticker.C:
		}
	}
}

// restart kills and starts one node after the other, and waits until the cluster is ready.
func (c *cluster) restart(ctx context.Context) error {
	for i := range c.nodes {
		if err := c.signal(i, syscall.SIGKILL); err != nil {
			return err
		}
		c.wait(i)
		if err := c.start(i); err != nil {
			return err
		}
	}
	return c.ready(ctx)
}

func (c *cluster) signal(i int, s syscall.Signal) error { return c.nodes[i].Process.Signal(s) }

// wait waits for the end of a process that was stopped.
func (c *cluster) wait(i int) { _ = c.nodes[i].Wait() } // the exit status is irrelevant

func (c *cluster) stop() error {
	for _, n := range c.nodes {
		if n != nil && n.Process != nil {
			_ = n.Process.Kill() // it may have ended
			_ = n.Wait()
		}
	}
	return c.host.unmount()
}
