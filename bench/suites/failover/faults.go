package failover

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/suite"
)

const hiccupLength = 800 * time.Millisecond

func faultNames() []string { return []string{"kill", "hiccup", "pause", "cut", "stall", "stop"} }

// inject applies a fault to a node, and returns the function that ends the fault.
func inject(ctx context.Context, fault string, c *suite.Cluster, node *cluster.Node) (heal func() error, err error) {
	ctx = context.WithoutCancel(ctx) // a file system must be thawed even after an interrupt
	restart := func() error {
		node.Wait()
		return c.Restart(node)
	}
	resume := func() error { return node.Signal(syscall.SIGCONT) }
	switch fault {
	case "kill":
		return restart, node.Signal(syscall.SIGKILL)
	case "stop":
		return restart, node.Signal(syscall.SIGTERM)
	case "pause":
		return resume, node.Signal(syscall.SIGSTOP)
	case "hiccup":
		return resume, errors.Join(node.Signal(syscall.SIGSTOP), load.Sleep(ctx, hiccupLength), resume())
	case "cut":
		return func() error { return node.Machine.Reconnect(ctx) }, node.Machine.Disconnect(ctx)
	case "stall":
		thaw := func() error { return cluster.Run(ctx, "fsfreeze", "--unfreeze", node.Dir) }
		return thaw, cluster.Run(ctx, "fsfreeze", "--freeze", node.Dir)
	}
	return nil, fmt.Errorf("unknown fault %q", fault)
}

// mountDisk mounts a new file system at the node's directory, so that a stall affects no other process.
func mountDisk(ctx context.Context, node *cluster.Node) error {
	image := node.Dir + ".img"
	if err := cluster.Run(ctx, "mkfs.ext4", "-q", image, "1G"); err != nil {
		return err
	}
	return cluster.Run(ctx, "mount", "-o", "loop", image, node.Dir)
}
