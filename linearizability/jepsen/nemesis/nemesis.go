// Package nemesis injects faults into a cluster, and heals them. Each file has one family of faults. All lists them in
// a fixed order, on which the scenario of a seed depends.
package nemesis

import (
	"context"
	"slices"
	"strings"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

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
	insideClass     = "F18" // single calls fail, and single goroutines stop
)

// Nemesis injects one kind of fault into a running cluster.
type Nemesis struct {
	Name  string // for example kill-leader
	Class string // the fault class, such as killClass
	About string // one line
	Needs []cluster.Capability
	// Begin injects the fault.
	Begin BeginFunc
}

// BeginFunc injects a fault. It returns a description for the timeline, and a function that heals the fault. heal may
// be nil if there is nothing to undo.
type BeginFunc func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (what string, heal HealFunc, err error)

// HealFunc undoes a fault. It is called once, even if the run was interrupted. When it returns, the fault is gone, but
// the cluster may not have recovered yet.
type HealFunc = func(context.Context) error

// DuringFormation are the nemeses that need no working cluster.
var DuringFormation = []string{
	"power-at-step", "kill-at-step", "pause-at-step", "starve-at-step", "isolate-at-step", "machine-disk-stall-at-step",
	"starve-all", "late-peers", "flap", FailCalls, HoldGoroutines, EngineErrors,
}

// All returns all nemeses.
func All() []Nemesis { return slices.Concat(Outside(), Inside()) }

// Outside returns all nemeses except those of Inside.
func Outside() []Nemesis {
	return slices.Concat(killNemeses(), pauseNemeses(), partitionNemeses(), linkNemeses(), clockNemeses(),
		diskNemeses(), machineNemeses(), membershipNemeses(), OfOperators(), storeCopyNemeses(), OfRanges(),
		shardNemeses(), SingleFaults(), Drills(), AtCuts(), smallDiskNemeses())
}

// NeedsHealth reports whether a nemesis must begin in a healthy cluster.
func NeedsHealth(n Nemesis) bool { return n.Class == membershipClass || n.Class == rangeClass }

// StopsNodeOrLink reports whether a nemesis stops a node or a link, which cairn status must then report.
func (n Nemesis) StopsNodeOrLink(c *cluster.Cluster) bool {
	if strings.Contains(n.Name, "disk-stall") { // in a larger cluster, the node may have no replica to write
		return c.Len() <= base.MaxVoters
	}
	verb, _, _ := strings.Cut(n.Name, "-")
	return slices.Contains([]string{"kill", "crash", "power", "pause", "isolate", "deaf", "mute", "halves", "stop"},
		verb)
}
