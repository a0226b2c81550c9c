package reshard_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/meta/shards/reshard"
)

// TestTriggerStories runs the dialogues in testdata.
//
//	policy KEY=VALUE…                     changes the policy
//	run for= kib= load= latest= sibling=  measures once a second, until an action is due, and begins that action
//	end OUTCOME                           ends the action; the input has the obstacle
//	successor                             continues with a result of the split
//	epoch                                 starts a new epoch
//	offer kib= [left]                     a neighbor offers a merge
func TestTriggerStories(t *testing.T) {
	datadriven.Walk(t, "testdata/triggers", func(t *testing.T, path string) {
		s := &triggerStory{record: &metapb.PolicyRecord{}}
		s.shard.OnLeading()
		datadriven.RunTest(t, path, s.do)
	})
}

type triggerStory struct {
	shard  reshard.Triggers
	record *metapb.PolicyRecord
	now    base.Instant
}

func (s *triggerStory) do(t *testing.T, c *datadriven.TestData) string {
	number := func(name string, otherwise float64) float64 {
		text := fmt.Sprint(otherwise)
		c.MaybeScanArgs(t, name, &text)
		n, err := strconv.ParseFloat(text, 64)
		if err != nil {
			t.Fatal(err)
		}
		return n
	}
	bytes := int64(number("kib", 0) * 1024)
	switch c.Cmd {
	case "policy":
		for _, arg := range c.CmdArgs {
			if err := policy.Set(s.record, arg.String()); err != nil {
				return err.Error()
			}
		}
	case "run":
		return s.run(int(number("for", 3600)), reshard.TriggerFacts{
			Limits:      policy.SplitLimitsOf(s.record.Placement),
			Bytes:       bytes,
			Load:        number("load", 0),
			LatestLoad:  number("latest", number("load", 0)),
			SiblingLoad: number("sibling", 0),
			HasSibling:  c.HasArg("sibling"),
		})
	case "end":
		outcome := slices.Index([]string{"done", "blocked", "declined", "nokey", "failed"}, c.CmdArgs[0].Key)
		s.shard.End(s.now, reshard.TriggerResult(outcome), c.Input)
		return s.explain()
	case "successor":
		s.shard = s.shard.Successor()
		s.shard.OnLeading()
	case "epoch":
		s.shard.OnLeading()
	case "offer":
		if err := s.shard.AcceptMerge(bytes, c.HasArg("left")); err != nil {
			return err.Error()
		}
	default:
		t.Fatalf("unknown command %q", c.Cmd)
	}
	return "ok"
}

func (s *triggerStory) run(seconds int, f reshard.TriggerFacts) string {
	for i := range seconds {
		s.now = s.now.Add(time.Second)
		f.Now = s.now
		if a := s.shard.Observe(f); a != reshard.NoAction {
			return fmt.Sprintf("begins after %d s: %s", i+1, s.shard.Begin(a))
		}
	}
	return s.explain()
}

func (s *triggerStory) explain() string {
	var b strings.Builder
	if s.shard.Hot() {
		b.WriteString("hot: ")
	} else if s.shard.Overdue() {
		b.WriteString("overdue: ")
	}
	return b.String() + s.shard.Explain()
}

// piece is a shard in TestChangesEndUnderSteadyLoad. It has the loads of its keys.
type piece struct {
	reshard.Triggers
	keys []float64
}

func newPiece(keys []float64) *piece {
	p := &piece{keys: keys}
	p.OnLeading()
	return p
}

// Whatever the load of each key and the choice of split keys, the changes end, although each measurement is up to 30 %
// off. Every shard is then near its limit or has one key, and no two neighbors are clearly cold.
func TestChangesEndUnderSteadyLoad(t *testing.T) {
	limits := policy.SplitLimitsOf(&metapb.PlacementPolicy{SplitLoad: 100, MergeAfterMillis: 10_000})
	sum := func(p *piece) (load float64) {
		for _, l := range p.keys {
			load += l
		}
		return load
	}
	for seed := range uint64(100) {
		rnd, keys := rand.New(rand.NewPCG(seed, 0)), make([]float64, 64)
		for i := range keys {
			keys[i] = 1 / (rnd.Float64() + 0.001)
		}
		pieces, merged := []*piece{newPiece(keys)}, map[*piece]bool{}
		for now := base.Instant(0); now < base.Instant(20*time.Minute); now = now.Add(time.Second) {
			for i := 0; i < len(pieces); i++ {
				p := pieces[i]
				load := sum(p) * (0.7 + 0.6*rnd.Float64())
				a := p.Observe(reshard.TriggerFacts{Now: now, Limits: limits, Load: load, LatestLoad: load})
				switch {
				case a == reshard.SplitByLoad && merged[p]:
					t.Fatalf("seed %d: the result of a merge splits, with load %.0f", seed, sum(p))
				case a == reshard.SplitByLoad && len(p.keys) > 1:
					at := 1 + rnd.IntN(len(p.keys)-1)
					pieces = slices.Replace(pieces, i, i+1, newPiece(p.keys[:at]), newPiece(p.keys[at:]))
				case a == reshard.MergeCold && i+1 < len(pieces) && pieces[i+1].AcceptMerge(0, true) == nil:
					pieces = slices.Replace(pieces, i, i+2, newPiece(slices.Concat(p.keys, pieces[i+1].keys)))
					merged[pieces[i]] = true
				}
			}
		}
		for i, p := range pieces {
			if sum(p) > 100/0.7 && len(p.keys) > 1 || i > 0 && max(sum(p), sum(pieces[i-1])) < 25/1.3 {
				t.Fatalf("seed %d: shard %d with load %.0f should have split or merged", seed, i, sum(p))
			}
		}
	}
}
