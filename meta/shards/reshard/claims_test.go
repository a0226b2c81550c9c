package reshard

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// history has the shards of all stories. Shard 0 splits into 1 and 2, then 2 into 3 and 4, and 1 merges with 3 into 5.
// Each source closes at offset 100.
var history = []struct {
	start, end string
	generation uint64 // the first one, and also the floor of the shard's epochs
	from       []uint32
}{
	0: {"", "", 1, nil},
	1: {"", "m", 10, []uint32{0}},
	2: {"m", "", 10, []uint32{0}},
	3: {"m", "t", 20, []uint32{2}},
	4: {"t", "", 20, []uint32{2}},
	5: {"", "t", 30, []uint32{1, 3}},
}

// TestDecisions runs the dialogues in testdata. Each command changes the facts, and prints the decision.
//
//	claim id= [age=]                        starts over, with a whole copy at its closing position
//	copy id= [offset=] [partial] [missing] [in-use]
//	shard id= [age=] [moved] [witness] [recovered]  a descriptor: led from age 1, settled from age 2
//	elsewhere id= [offset=] [missing]       the copy on another node; after "shard", it is at the closing position
//	overlap id=                             another claim
//	cut-fails seconds=
//	group-dropped
//	keeps seconds=                          the storage can set copies aside, and this one is outdated for that long
func TestDecisions(t *testing.T) {
	datadriven.Walk(t, "testdata/claims", func(t *testing.T, path string) {
		var f ClaimFacts
		datadriven.RunTest(t, path, func(t *testing.T, c *datadriven.TestData) string {
			change(t, &f, c)
			step := DecideClaim(&f)
			if strings.HasSuffix(path, "unclaimed") {
				step = DecideUnclaimed(&f)
			}
			action := []string{
				WaitForClaim: "wait", KeepCopy: "keep", CutCopy: "cut", DropCopy: "drop", ReleaseCopy: "release",
				SetCopyAside: "set aside",
			}[step.Action]
			return strings.TrimSuffix(fmt.Sprintf("%s: %s", action, step.Reason), ": ")
		})
	})
}

func change(t *testing.T, f *ClaimFacts, c *datadriven.TestData) {
	number := func(name string, n uint64) uint64 {
		c.MaybeScanArgs(t, name, &n)
		return n
	}
	id, age := uint32(number("id", 0)), number("age", 0)
	h := history[id]
	claim := &metapb.ShardCopy{Shard: id, Start: []byte(h.start), End: []byte(h.end), Generation: h.generation + age}
	local := OutdatedCopy{leadership.Position{Offset: number("offset", 100)}, !c.HasArg("partial"), c.HasArg("in-use")}
	switch c.Cmd {
	case "claim":
		*f = ClaimFacts{Node: 1, Claim: claim, Copies: map[uint32]OutdatedCopy{id: local}}
		f.Elsewhere = map[uint32]leadership.Position{}
	case "copy":
		f.Copies[id] = local
		if c.HasArg("missing") {
			delete(f.Copies, id)
		}
	case "shard":
		f.Descriptors = append(f.Descriptors, descriptorOf(claim, age, c))
		f.Elsewhere[id] = local.Position
	case "elsewhere":
		f.Elsewhere[id] = local.Position
		if c.HasArg("missing") {
			delete(f.Elsewhere, id)
		}
	case "overlap":
		f.Overlapping = append(f.Overlapping, claim)
	case "cut-fails":
		f.CutFailedFor = time.Duration(number("seconds", 0)) * time.Second
	case "keeps":
		f.CanSetAside, f.OutdatedFor = true, time.Duration(number("seconds", 0))*time.Second
	case "group-dropped":
		f.GroupDropped = true
	default:
		t.Fatalf("unknown command %q", c.Cmd)
	}
}

func descriptorOf(claim *metapb.ShardCopy, age uint64, c *datadriven.TestData) *metapb.RangeDescriptor {
	h := history[claim.Shard]
	d := &metapb.RangeDescriptor{
		Start: claim.Start, End: claim.End, Generation: claim.Generation,
		Replicas:    []*metapb.Replica{{NodeId: 1}},
		ShardLeader: &metapb.ShardLeader{Epoch: h.generation + age},
		Shard:       &metapb.ShardSettings{Id: claim.Shard, EpochFloor: h.generation, Origin: &metapb.ShardCut{}},
	}
	for _, id := range h.from {
		source := &metapb.ShardPart{Id: id, Position: &metapb.ShardPosition{Offset: 100}}
		d.Shard.Origin.From, d.Shard.Unsettled = append(d.Shard.Origin.From, source), age < 2
	}
	for id, other := range history {
		if len(h.from) > 0 && slices.Equal(other.from, h.from) {
			d.Shard.Origin.To = append(d.Shard.Origin.To, &metapb.ShardPart{Id: uint32(id)})
		}
	}
	switch {
	case c.HasArg("moved"):
		d.Replicas[0].NodeId = 2
	case c.HasArg("witness"):
		d.Replicas[0].Kind = desc.Witness
	case c.HasArg("recovered"):
		d.Recovery, d.Generation = 1, d.Generation+desc.RecoveryStep
	}
	return d
}
