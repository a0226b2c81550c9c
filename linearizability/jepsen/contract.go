package jepsen

import (
	"context"

	"github.com/cairndb/cairn/internal/base"
)

// Capability is a feature of the machine or the cluster that some nemeses and chores need. They are skipped if the
// capability is missing.
type Capability string

// Nemesis injects one kind of fault into a running cluster.
type Nemesis struct {
	Name  string // for example kill-leader
	Class string // the family of the fault, F01 to F16: for example, F01 kills processes
	About string // one line
	Needs []Capability
	// Begin injects the fault.
	Begin beginFunc
}

// beginFunc injects a fault. It returns a description for the timeline, and a function that heals the fault. heal may
// be nil if there is nothing to undo.
type beginFunc func(ctx context.Context, c *Cluster, r *base.Rand) (what string, heal healFunc, err error)

// healFunc undoes a fault. It is called once, even if the run was interrupted. When it returns, the fault is gone, but
// the cluster may not have recovered yet.
type healFunc = func(context.Context) error
