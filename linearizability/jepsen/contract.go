package jepsen

import (
	"context"

	"github.com/cairndb/cairn/internal/base"
)

// Capability is a feature of the machine that some nemeses need. Without it these nemeses are skipped.
type Capability string

// Nemesis injects one kind of fault into a running cluster.
type Nemesis struct {
	Name  string // for example kill-leader
	Class string // F01 … F16
	About string // one line
	Needs []Capability
	// Begin injects the fault. It returns a description for the timeline, and a function that heals the fault, which is
	// called once, even after ctx has ended. heal returns when the fault is undone. The cluster may not have recovered
	// yet.
	Begin beginFunc
}

type beginFunc func(
	ctx context.Context, c *Cluster, r *base.Rand,
) (what string, heal func(context.Context) error, err error)
