package jepsen

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
)

// stage is a part of a run with its own keys, clients and history. The history is checked at the end of the stage,
// which limits the memory of a run. Stage 0 has no faults.
type stage struct {
	Number int
	Name   string // none, a nemesis, or mix
	Class  string // the classes of the nemeses (see Nemesis.Class), joined by +; empty without faults
	Rounds []round
	Rest   time.Duration // minimum time without faults after the last recovery; without rounds, the whole stage
	Length time.Duration // total length: a fast recovery leaves more time without faults
}

// round is a time without faults, followed by nemeses that are injected one after the other, held, and
// healed in the reverse order.
type round struct {
	Quiet        time.Duration
	Nemeses      []nemesis.Nemesis
	Hold         time.Duration
	SkipRecovery bool // the next round starts without waiting for the cluster to recover
}

// Limits of a stage and of its faults. minStage leaves time for elections and timeouts. maxStage keeps histories small.
const (
	minStage = 10 * time.Second
	maxStage = time.Minute
	minHold  = 500 * time.Millisecond
	maxHold  = 12 * time.Second
	// The first 1/quietDivisor of each round and the last 1/quietDivisor of each stage have no faults.
	quietDivisor = 5
	// maxRound is the longest round. Longer stages have several.
	maxRound = 12 * time.Second
)

// nemesisNone selects no nemesis. It is also the name of a stage without faults.
const nemesisNone = "none"

// planStages draws the stages of a run. Without mix, each nemesis has a stage, in random order, and the remaining
// stages have pairs. With mix, all stages have pairs. planStages also returns the nemeses that do not fit into length.
func planStages(
	nemeses []nemesis.Nemesis, length time.Duration, mix bool, seed uint64,
) (stages []stage, skipped []Skip) {
	r := base.NewRand(seed)
	shares := time.Duration(len(nemeses) + 2) // one stage per nemesis, one without faults, and one with a pair
	if len(nemeses) == 0 {
		shares = 1
	}
	stageLength := min(maxStage, max(minStage, length/shares))
	stages = []stage{{Name: nemesisNone, Rest: stageLength}}
	left := length - stageLength
	if !mix {
		for _, n := range shuffled(r, nemeses) {
			if left < stageLength {
				skipped = append(skipped, Skip{
					n.Name,
					fmt.Sprintf("no time: a run with all nemeses takes %s", stageLength*shares),
				})
				continue
			}
			stages = append(stages, drawStage(r, []nemesis.Nemesis{n}, stageLength))
			left -= stageLength
		}
	}
	for ; left >= stageLength; left -= stageLength {
		if len(nemeses) == 0 {
			stages = append(stages, stage{Name: nemesisNone, Rest: stageLength, Length: stageLength})
			continue
		}
		stages = append(stages, drawStage(r, drawPair(r, nemeses), stageLength))
	}
	for i := range stages {
		stages[i].Number = i
	}
	return stages, skipped
}

// drawStage returns a stage in which the given nemeses are active together.
func drawStage(r *base.Rand, nemeses []nemesis.Nemesis, length time.Duration) stage {
	s := stage{Name: names(nemeses), Class: classes(nemeses), Length: length}
	rest := length / quietDivisor
	count := max(1, int((length-rest)/maxRound))
	roundLength := (length - rest) / time.Duration(count)
	for range count {
		quiet := roundLength / quietDivisor
		// At least half of the time is for the recovery.
		longestHold := min(maxHold, max(minHold, (roundLength-quiet)/2))
		hold := minHold + time.Duration(r.Int63n(int64(longestHold-minHold)+1))
		s.Rounds = append(s.Rounds, round{Quiet: quiet, Nemeses: nemeses, Hold: hold})
	}
	s.Rest = rest
	return s
}

// drawPair returns two random nemeses of different classes, or a single nemesis if all have the same class. A nemesis
// that must begin in a healthy cluster comes first.
func drawPair(r *base.Rand, nemeses []nemesis.Nemesis) []nemesis.Nemesis {
	order := shuffled(r, nemeses)
	for _, other := range order[1:] {
		if nemesis.NeedsHealth(other) && !nemesis.NeedsHealth(order[0]) {
			return []nemesis.Nemesis{other, order[0]}
		} else if other.Class != order[0].Class {
			return []nemesis.Nemesis{order[0], other}
		}
	}
	return order[:1]
}

func shuffled(r *base.Rand, in []nemesis.Nemesis) []nemesis.Nemesis {
	out := slices.Clone(in)
	for i := len(out) - 1; i > 0; i-- {
		j := int(r.Int63n(int64(i + 1)))
		out[i], out[j] = out[j], out[i]
	}
	return out
}

func names(nemeses []nemesis.Nemesis) string {
	var out []string
	for _, n := range nemeses {
		out = append(out, n.Name)
	}
	return strings.Join(out, "+")
}

func classes(nemeses []nemesis.Nemesis) string {
	var out []string
	for _, n := range nemeses {
		out = append(out, n.Class)
	}
	return strings.Join(out, "+")
}

// Skip is a nemesis that was not run, with the reason.
type Skip struct {
	Nemesis string `json:"nemesis"`
	Why     string `json:"why"`
}

// matchNemeses returns the nemeses whose name, class or needed capability is in asked. "all" selects every nemesis, and
// "none" selects nothing. For an unknown name, the error lists the valid names.
func matchNemeses(all []nemesis.Nemesis, asked []string) ([]nemesis.Nemesis, error) {
	var out []nemesis.Nemesis
	var unknown []string
	for _, a := range asked {
		found := a == nemesisNone
		for _, n := range all {
			if a != "all" && a != n.Name && a != n.Class && !slices.Contains(n.Needs, cluster.Capability(a)) {
				continue
			}
			found = true
			if !slices.ContainsFunc(out, func(o nemesis.Nemesis) bool { return o.Name == n.Name }) {
				out = append(out, n)
			}
		}
		if !found {
			unknown = append(unknown, a)
		}
	}
	if len(unknown) > 0 {
		return nil, fmt.Errorf("unknown nemesis or class %s: use all, none, or some of %s",
			strings.Join(unknown, ", "), strings.Join(knownNames(all), ", "))
	}
	return out, nil
}

func knownNames(all []nemesis.Nemesis) []string {
	var out []string
	for _, n := range all {
		if !slices.Contains(out, n.Class) {
			out = append(out, n.Class)
		}
	}
	slices.Sort(out)
	for _, n := range all {
		out = append(out, n.Name)
	}
	return out
}

// runnable separates the nemeses that this machine can run from the others. missing contains the reasons for missing
// capabilities.
func runnable(
	asked []nemesis.Nemesis, missing map[cluster.Capability]string,
) (supported []nemesis.Nemesis, skipped []Skip) {
	for _, n := range asked {
		var why []string
		for _, c := range n.Needs {
			if reason, lacks := missing[c]; lacks {
				why = append(why, string(c)+": "+reason)
			}
		}
		if len(why) > 0 {
			skipped = append(skipped, Skip{n.Name, strings.Join(why, "; ")})
			continue
		}
		supported = append(supported, n)
	}
	return supported, skipped
}

// DisturbFormation injects, holds and heals the faults of the round while the nodes start.
func (rd round) disturbFormation(ctx context.Context, c *cluster.Cluster, r *base.Rand) (err error) {
	c.Forming.Store(true)
	for _, n := range rd.Nemeses {
		what, heal, failure := n.Begin(ctx, c, r)
		c.Logger.Info("fault injected", "nemesis", n.Name, "what", what)
		if err = errors.Join(err, failure); heal != nil {
			defer func() {
				err = errors.Join(err, heal(ctx))
				c.Logger.Info("fault healed", "nemesis", n.Name)
			}()
		}
	}
	c.Forming.Store(false)
	cluster.Sleep(ctx, rd.Hold)
	return err
}

// checkProblemReported checks, before the heal of a lasting fault, that each node that answers reports a problem.
func (rd round) checkProblemReported(ctx context.Context, c *cluster.Cluster, what string) {
	if !c.IsOnlyNemesis() || rd.Hold < c.ScaleTimeout(cluster.LastingFault) || !rd.Nemeses[0].StopsNodeOrLink(c) {
		return
	}
	for _, n := range c.Nodes {
		if causes, err := c.Problems(ctx, n); err == nil && len(causes) == 0 {
			c.RecordViolation("cairn status reports lasting problems", "%s; %s later, %s reports none",
				what, rd.Hold, n.Name)
		}
	}
}
