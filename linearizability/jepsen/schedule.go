package jepsen

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// stage is a part of a run with its own keys, clients and history. The history is checked at the end of the stage,
// which limits the memory of a run. Stage 0 has no faults.
type stage struct {
	Number int
	Name   string // none, a nemesis, or mix
	Class  string // F01 … F16, joined by +; empty without faults
	Rounds []round
	Rest   time.Duration // minimum time without faults after the last recovery; without rounds, the whole stage
	Length time.Duration // total length: a fast recovery leaves more time without faults
}

// round is a time without faults, followed by nemeses that are injected one after the other, held, and
// healed in the reverse order.
type round struct {
	Quiet   time.Duration
	Nemeses []Nemesis
	Hold    time.Duration
	Prelude bool // it only prepares the next round, so the recovery is not awaited
}

// Limits of a stage. The shortest leaves time for elections and timeouts. The longest keeps histories small.
const (
	minStage = 10 * time.Second
	maxStage = time.Minute
	minHold  = 500 * time.Millisecond
	maxHold  = 12 * time.Second
	// quietShare is the divisor for the time without faults before the faults of a stage, and after them.
	quietShare = 5
	// maxRound is the longest round. Longer stages have several.
	maxRound = 12 * time.Second
)

// plan draws the stages of a run. Without mix, each nemesis has a stage, in random order, and the remaining stages have
// pairs. With mix, all stages have pairs. plan also returns the nemeses that do not fit into length.
func plan(nemeses []Nemesis, length time.Duration, mix bool, seed uint64) (stages []stage, skipped []Skip) {
	r := base.NewRand(seed)
	shares := time.Duration(len(nemeses) + 2) // plus the stage without faults and one with a pair
	if len(nemeses) == 0 {
		shares = 1
	}
	each := min(maxStage, max(minStage, length/shares))
	stages = []stage{{Name: nemesisNone, Rest: each}}
	left := length - each
	if !mix {
		for _, n := range shuffled(r, nemeses) {
			if left < each {
				skipped = append(skipped, Skip{
					n.Name,
					fmt.Sprintf("no time: a run with all nemeses takes %s", each*shares),
				})
				continue
			}
			stages = append(stages, draw(r, []Nemesis{n}, each))
			left -= each
		}
	}
	for ; left >= each; left -= each {
		if len(nemeses) == 0 {
			stages = append(stages, stage{Name: nemesisNone, Rest: each, Length: each})
			continue
		}
		stages = append(stages, draw(r, pair(r, nemeses), each))
	}
	for i := range stages {
		stages[i].Number = i
	}
	return stages, skipped
}

// draw returns a stage in which the given nemeses are active together.
func draw(r *base.Rand, nemeses []Nemesis, length time.Duration) stage {
	s := stage{Name: names(nemeses), Class: classes(nemeses), Length: length}
	rest := length / quietShare
	count := max(1, int((length-rest)/maxRound))
	per := (length - rest) / time.Duration(count)
	for range count {
		quiet := per / quietShare
		// At least half of the time is for the recovery.
		most := min(maxHold, max(minHold, (per-quiet)/2))
		hold := minHold + time.Duration(r.Int63n(int64(most-minHold)+1))
		s.Rounds = append(s.Rounds, round{Quiet: quiet, Nemeses: nemeses, Hold: hold})
	}
	s.Rest = rest
	return s
}

// pair returns two nemeses of different classes; one nemesis if there are no such two.
func pair(r *base.Rand, nemeses []Nemesis) []Nemesis {
	order := shuffled(r, nemeses)
	for _, other := range order[1:] {
		if other.Class != order[0].Class {
			return []Nemesis{order[0], other}
		}
	}
	return order[:1]
}

func shuffled(r *base.Rand, in []Nemesis) []Nemesis {
	out := slices.Clone(in)
	for i := len(out) - 1; i > 0; i-- {
		j := int(r.Int63n(int64(i + 1)))
		out[i], out[j] = out[j], out[i]
	}
	return out
}

func names(nemeses []Nemesis) string {
	var out []string
	for _, n := range nemeses {
		out = append(out, n.Name)
	}
	return strings.Join(out, "+")
}

func classes(nemeses []Nemesis) string {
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

// choose returns the nemeses with the given names, classes or needs, all for "all", and none for "none". For an unknown
// name, the error lists the valid ones.
func choose(all []Nemesis, asked []string) ([]Nemesis, error) {
	var out []Nemesis
	var unknown []string
	for _, a := range asked {
		found := a == nemesisNone
		for _, n := range all {
			if a != "all" && a != n.Name && a != n.Class && !slices.Contains(n.Needs, Capability(a)) {
				continue
			}
			found = true
			if !slices.ContainsFunc(out, func(o Nemesis) bool { return o.Name == n.Name }) {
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

func knownNames(all []Nemesis) []string {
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
func runnable(asked []Nemesis, missing map[Capability]string) (can []Nemesis, skipped []Skip) {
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
		can = append(can, n)
	}
	return can, skipped
}
