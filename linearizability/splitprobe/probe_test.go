package splitprobe

import (
	"context"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/shard"
)

var whole, left, right = shard.Span{}, shard.Span{End: "m \xff"}, shard.Span{Start: "m \xff"}

// led returns the output of a probe whose copy has held a lease from first to last.
func led(id shard.ID, span shard.Span, e shard.Epoch, first, last time.Duration) string {
	return Record{Kind: FirstHeld, Shard: id, Span: span, Epoch: e, At: first}.String() + "\nanother line\n" +
		Record{Kind: LastHeld, Shard: id, Span: span, Epoch: e, At: last}.String() + "\n"
}

func violated(j *Journal) (properties string) {
	for _, v := range j.Check() {
		properties += v.Checker
	}
	return properties
}

func TestCheckComparesLeadersOfCommonKeys(t *testing.T) {
	for name, c := range map[string]struct{ second, want string }{
		"a split":                  {led(1, left, 6, 21, 30) + led(2, right, 6, 22, 30), ""},
		"a child leads too early":  {led(2, right, 6, 19, 30), OneLeader},
		"a child has a low epoch":  {led(2, right, 4, 21, 30), EpochsGrow},
		"a child repeats an epoch": {led(1, left, 5, 21, 30), EpochsGrow},
		"a child keeps the ID":     {led(0, left, 6, 21, 30), SpansStay},
	} {
		j := NewJournal()
		j.Read("a", led(0, whole, 5, 10, 20))
		j.Read("b", c.second)
		if violated(j) != c.want {
			t.Errorf("%s: got %v, want %q", name, j.Check(), c.want)
		}
	}
}

func TestCheckComparesLeadersOfEachFixedShard(t *testing.T) {
	for name, c := range map[string]struct{ second, want string }{
		"a successor":                  {led(0, whole, 6, 21, 30), ""},
		"another shard":                {led(1, whole, 5, 10, 20), ""},
		"a successor leads too early":  {led(0, whole, 6, 19, 30), OneLeader},
		"a successor repeats an epoch": {led(0, whole, 5, 21, 30), EpochsGrow},
	} {
		j := NewJournal()
		j.FixedShards = true
		j.Read("a", led(0, whole, 5, 10, 20))
		j.Read("b", c.second)
		if violated(j) != c.want {
			t.Errorf("%s: got %v, want %q", name, j.Check(), c.want)
		}
	}
}

func TestOnlyFailoversDiscardWrites(t *testing.T) {
	attempt := func(id shard.ID, e, startEpoch shard.Epoch, offset uint64) string {
		start := shard.Position{Epoch: startEpoch, Offset: offset}
		return Record{Kind: Opening, Shard: id, Epoch: e, Position: start}.String() + "\n"
	}
	open := func(id shard.ID, e, startEpoch shard.Epoch, offset uint64) string {
		return attempt(id, e, startEpoch, offset) + Record{Kind: Opened, Shard: id, Epoch: e}.String() + "\n"
	}
	for name, c := range map[string]struct {
		later string
		want  bool
	}{
		"no successor":                      {"", false},
		"the successor has the write":       {open(0, 6, 5, 10) + open(0, 7, 0, 0), false},
		"the successor lacks it":            {open(0, 6, 5, 9), true},
		"the result of a cut lacks it":      {open(1, 6, 5, 9), false},
		"a failed attempt lacks it":         {attempt(0, 6, 5, 9) + open(0, 7, 5, 10), false},
		"the log of that attempt continues": {attempt(0, 6, 5, 9) + open(0, 7, 6, 10), true},
	} {
		j := NewJournal()
		j.Read("a", open(0, 5, 0, 0)+c.later)
		if got := j.Discarded("k", shard.Position{Epoch: 5, Offset: 10}); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}

func TestProbesRevealOverlappingLeases(t *testing.T) {
	var outputs [2]strings.Builder
	var probes []*Probe
	var copies []shard.Copy
	for i := range outputs {
		db, err := shardkv.Open(t.TempDir())
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		self, always := shard.Member{Replica: 1, Voter: true}, func() bool { return true }
		c := shard.Copy{Replica: 1, Epoch: shard.Epoch(i + 1), Leader: self, Members: []shard.Member{self}}
		c.Leads, c.HasLease, c.Notify = always, always, func() {}
		p := New(db, &outputs[i], "" /* faultFile */)
		if err := p.Lead(t.Context(), c); err != nil {
			t.Fatal(err)
		}
		probes, copies = append(probes, p), append(copies, p.observed(c))
	}
	for _, i := range []int{0, 1, 0, 1} {
		copies[i].Leads()
	}
	j := NewJournal()
	for i, name := range []string{"a", "b"} {
		if _, err := probes[i].Fence(t.Context(), 0, 3); err != nil {
			t.Fatal(err)
		}
		j.Read(name, outputs[i].String())
	}
	if violated(j) != OneLeader {
		t.Errorf("got %v, want %q", j.Check(), OneLeader)
	}
}

func TestFaultAffectsOnlyItsStep(t *testing.T) {
	var output strings.Builder
	path := filepath.Join(t.TempDir(), "fault")
	p := New(shard.Owner(func(context.Context, shard.Ownership) error { return nil }).(Storage), &output, path)
	if err := (Fault{Step: AfterCut}).Write(path); err != nil {
		t.Fatal(err)
	}
	c := shard.Cut{From: []shard.Part{{}}, To: []shard.Part{{ID: 1, Span: left}, {ID: 2, Span: right}}}
	prepared, cut, j := p.PrepareCut(t.Context(), c), p.Cut(t.Context(), c), NewJournal()
	j.Read("a", output.String())
	if prepared != nil || cut == nil || j.Disturbed("a") != 1 {
		t.Errorf("got the errors %v and %v, and the output %q, want one failure of Cut", prepared, cut, &output)
	}
}
