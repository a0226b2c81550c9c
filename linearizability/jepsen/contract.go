package jepsen

import (
	"context"

	"github.com/cairndb/cairn/internal/base"
)

// Capability is a feature of the machine or the cluster that some nemeses and chores need. They are skipped if the
// capability is missing.
type Capability string

// A fault class is a group of related faults. docs/contributing/testing.md describes the classes.
const (
	killClass       = "F01"
	powerLossClass  = "F02"
	pauseClass      = "F03"
	partitionClass  = "F04"
	cutPairClass    = "F05"
	oneWayClass     = "F06"
	flakyLinkClass  = "F07"
	clockClass      = "F08"
	diskClass       = "F09"
	membershipClass = "F11" // also includes other faults that must begin in a healthy cluster
	rangeClass      = "F12" // splits, merges, moves and leadership transfers
	storageClass    = "F17"
)

// Nemesis injects one kind of fault into a running cluster.
type Nemesis struct {
	Name  string // for example kill-leader
	Class string // the fault class, such as killClass
	About string // one line
	Needs []Capability
	// Begin injects the fault.
	Begin BeginFunc
}

// BeginFunc injects a fault. It returns a description for the timeline, and a function that heals the fault. heal may
// be nil if there is nothing to undo.
type BeginFunc func(ctx context.Context, c *Cluster, r *base.Rand) (what string, heal HealFunc, err error)

// HealFunc undoes a fault. It is called once, even if the run was interrupted. When it returns, the fault is gone, but
// the cluster may not have recovered yet.
type HealFunc = func(context.Context) error
