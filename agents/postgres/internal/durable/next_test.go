package durable

import (
	"errors"
	"flag"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/shard"
)

var update = flag.Bool("update", false, "rewrite testdata/transitions.txt")

// is reports whether an event has the type E.
func is[E Event](e Event) bool {
	_, ok := e.(E)
	return ok
}

// laws must hold for every event in every reachable state. A law applies to the transitions that when selects.
var laws = []struct {
	name       string
	when, then func(t transition) bool
}{
	{
		"an event keeps the invariants, or its own condition refuses it",
		func(t transition) bool { return true },
		func(t transition) bool {
			unexpected, isUnexpected := errors.AsType[*UnexpectedError](t.err)
			return t.to.Check() == nil && (t.err == nil || isUnexpected && unexpected.Broken == nil && t.to == t.from)
		},
	}, {
		"the epoch never falls",
		func(t transition) bool { return t.to.Epoch != t.from.Epoch },
		func(t transition) bool { return t.to.Epoch > t.from.Epoch },
	}, {
		"fencing, a pause, a release and a drop are never refused",
		func(t transition) bool {
			accepted, isEpoch := t.event.(EpochAccepted)
			return isEpoch && accepted.Epoch >= t.from.Epoch && !t.from.IsPrimary() || is[PrimaryStopped](t.event) ||
				is[PauseSet](t.event) || is[Released](t.event) || is[DropBegan](t.event)
		},
		func(t transition) bool { return t.err == nil },
	}, {
		"the operator can rebuild any copy that is not the primary",
		func(t transition) bool { return is[SetAside](t.event) && !t.from.IsPrimary() },
		func(t transition) bool { return t.err == nil && !t.to.HasData() && !t.to.WasWhole },
	}, {
		"a copy that stops being whole, and still answers in elections, has its position as its floor, and its stamp",
		func(t transition) bool {
			return t.from.Phase == Whole && t.to.Phase != Whole && t.to.Phase != Lost &&
				!is[DropBegan](t.event) && !is[SwitchBegan](t.event)
		},
		func(t transition) bool { return t.to.Floor == position && t.to.Stamp == dataStamp },
	}, {
		"a copy keeps its floor and its stamp during a repair, unless it follows a leader from after a recovery",
		func(t transition) bool { return t.from.hasFloor() && t.to.hasFloor() },
		func(t transition) bool {
			if is[FollowBegan](t.event) && t.from.FloorSuperseded {
				return t.to.Stamp == storedStamp && t.to.Floor == shard.Position{}
			}
			return t.to.Stamp == storedStamp && t.to.Floor == storedFloor
		},
	}, {
		"a lost copy answers again only with the position of a leader",
		func(t transition) bool {
			return t.from.Phase == Lost && t.to.hasFloor() && !is[DropBegan](t.event) && !is[SwitchBegan](t.event)
		},
		func(t transition) bool { return t.to.Floor == position && t.to.Stamp == storedStamp },
	}, {
		"a copy that may have acknowledged commits counts as new again only in a switch",
		func(t transition) bool { return !t.from.isNew() && t.to.isNew() },
		func(t transition) bool { return t.from.KeepAs != "" },
	}, {
		"such a copy becomes whole only by catching up, or with the directory that was whole",
		func(t transition) bool { return !t.from.isNew() && t.from.Phase != Whole && t.to.Phase == Whole },
		func(t transition) bool {
			if t.from.Phase == Lost {
				return t.from.WasWhole && is[DataReturned](t.event) && !ReturnsStamp(t.from, t.to)
			}
			return t.from.Phase == Recovering && is[CaughtUp](t.event) && ReturnsStamp(t.from, t.to)
		},
	}, {
		"only the directory of a whole copy is awaited",
		func(t transition) bool { return t.to.WasWhole && !t.from.WasWhole },
		func(t transition) bool { return t.from.Phase == Whole },
	}, {
		"a recovery supersedes every copy that may have acknowledged commits",
		func(t transition) bool { return t.to.Epoch.Recoveries() > t.from.Epoch.Recoveries() && !t.from.isNew() },
		func(t transition) bool { return t.to.MayHaveOnlyCopy() && t.to.FloorSuperseded == t.to.hasFloor() },
	}, {
		"superseded data neither streams, nor is rewound, nor gets WAL from the archive",
		func(t transition) bool { return t.from.Superseded && t.to.Superseded },
		func(t transition) bool {
			return !t.to.isAttached() && t.to.Rewinds <= t.from.Rewinds &&
				(t.from.Phase != Whole || t.to.Phase != Recovering)
		},
	}, {
		"data that may be the only copy of commits stays marked until it leads, is verified, or was moved",
		func(t transition) bool { return t.from.MayHaveOnlyCopy() && !t.to.MayHaveOnlyCopy() },
		func(t transition) bool {
			switch e := t.event.(type) {
			case Promoted, PrimaryAdopted, Initialized, CloneInstalled, SwitchEnded:
				return true
			case Streamed, HandedOver:
				return !t.from.Superseded
			case SetAside:
				return e.Moved
			case FollowBegan:
				return e.Upstream != ""
			}
			return false
		},
	}, {
		"an asynchronous primary that stops may have the only copy of commits, unless it has handed over",
		func(t transition) bool { return t.from.IsPrimary() && t.from.Async && !t.to.IsPrimary() },
		func(t transition) bool { return t.to.MayHaveOnlyCopy() != is[HandedOver](t.event) },
	}, {
		"a server counts as a primary until it is known to have stopped",
		func(t transition) bool { return t.from.IsPrimary() && !t.to.IsPrimary() },
		func(t transition) bool {
			return is[PrimaryStopped](t.event) || is[HandedOver](t.event) || is[DropBegan](t.event)
		},
	}, {
		"a copy is attached only at the epoch that the event names",
		func(t transition) bool { return t.to.Attached != 0 && t.to.Attached != t.from.Attached },
		func(t transition) bool { return t.to.Attached == t.from.Epoch && t.to.HasData() },
	}, {
		"a server that may have new files has to be attached again",
		func(t transition) bool {
			return t.err == nil && (is[CloneInstalled](t.event) || is[DelaySet](t.event) || is[DataVanished](t.event))
		},
		func(t transition) bool { return t.to.Attached == 0 },
	}, {
		"only the operator ends a pause, and nothing ends a release",
		func(t transition) bool { return t.from.Paused && !t.to.Paused || t.from.Released && !t.to.Released },
		func(t transition) bool { return is[PauseSet](t.event) },
	},
}

func TestLawsHoldInEveryReachableState(t *testing.T) {
	t.Parallel()
	applied := make([]int, len(laws))
	for tr := range allTransitions {
		for i, law := range laws {
			if !law.when(tr) {
				continue
			}
			applied[i]++
			if !law.then(tr) {
				t.Fatalf("broken law: %s\n%#v\nfrom %+v\nto   %+v\nerror %v",
					law.name, tr.event, tr.from, tr.to, tr.err)
			}
		}
	}
	if i := slices.Index(applied, 0); i >= 0 {
		t.Errorf("the law %q applies to no transition", laws[i].name)
	}
	t.Logf("%d states, %d events, %d laws", len(reachable().states), len(events), len(laws))
}

func TestEveryCopyCanBecomeThePrimary(t *testing.T) {
	t.Parallel()
	g := reachable()
	canLead := make([]bool, len(g.states))
	var queue []int32
	for i, s := range g.states {
		if s.IsPrimary() {
			canLead[i] = true
			queue = append(queue, int32(i))
		}
	}
	for ; len(queue) > 0; queue = queue[1:] {
		for _, i := range g.predecessors[queue[0]] {
			if !canLead[i] {
				canLead[i] = true
				queue = append(queue, i)
			}
		}
	}
	if i := slices.Index(canLead, false); i >= 0 {
		t.Errorf("no events lead from %+v to a primary", g.states[i])
	}
}

func TestNotesChangeNothingElse(t *testing.T) {
	t.Parallel()
	for _, s := range reachable().states {
		for _, e := range notes {
			to, err := Next(s, e, nil /* dataStamp */)
			to.Sized, to.KeepWALBytes, to.ArchivedTimeline, to.Tablespaces = "", 0, 0, ""
			to.Staged.Restore, to.Staged.Linked = RestorePlan{}, false
			if to != s || err != nil {
				t.Fatalf("%#v: got %+v and error %v, want %+v", e, to, err, s)
			}
		}
	}
}

func TestLateNotesAreIgnored(t *testing.T) {
	whole := State{Phase: Whole, Lineage: 2, Restored: true, Tablespaces: "/a"}
	for _, c := range []struct {
		state   State
		event   Event
		changes bool
	}{
		{whole, PasswordVerified{Lineage: 2}, true},
		{whole, PasswordVerified{Lineage: 1}, false},
		{whole, ArchiveInspected{Lineage: 2, Timeline: 3}, true},
		{whole, ArchiveInspected{Lineage: 1, Timeline: 3}, false},
		{whole, DirsListed{Before: whole}, true},
		{whole, DirsListed{Before: State{}}, false},
		{whole, WALRetained{1}, true},
		{State{}, WALRetained{1}, false}, // it would create the file of a dropped copy again
		{State{}, ArchiveInspected{Timeline: 3}, false},
		{State{}, DirsListed{Dirs: []string{"/a"}}, false},
	} {
		if got, err := Next(c.state, c.event, nil /* dataStamp */); err != nil || (got != c.state) != c.changes {
			t.Errorf("%+v: got %+v and error %v, want a change: %t", c.event, got, err, c.changes)
		}
	}
}

func TestSwitchKeepsOnlyWhatDescribesTheMachine(t *testing.T) {
	want := State{Epoch: 5, Paused: true, Tablespaces: "/a", Adopted: 1, ServerFiles: ServerFiles{HBAFile: "/hba"}}
	from := want
	from.SystemID, from.KeepAs, from.ArchivedTimeline, from.Upstream, from.Delayed = 1, ".kept", 9, "old:5432", true
	from.Staged = Staging{Replacement: 3, Complete: true, Restore: RestorePlan{Backup: "b"}}
	want.Phase, want.Epoch, want.Lineage, want.SystemID, want.Restored = Whole, 6, 3, 2, true
	got, err := Next(from, SwitchEnded{Epoch: 6, Lineage: 3, Installed: true, SystemID: 2}, nil /* dataStamp */)
	if got != want || err != nil {
		t.Errorf("got %+v and error %v, want %+v", got, err, want)
	}
}

func TestInvalidStateCanBeFencedAndRebuilt(t *testing.T) {
	s := State{Phase: Lost, Role: Primary, Epoch: 1, Adopted: 9}
	for _, e := range []Event{PauseSet{true}, PrimaryStopped{}, EpochAccepted{2}, SetAside{Moved: true}} {
		var err error
		if s, err = Next(s, e, nil /* dataStamp */); err != nil {
			t.Fatal(err)
		}
	}
}

func TestEveryEventIsExplored(t *testing.T) {
	paths, _ := filepath.Glob("*.go") // the pattern is valid
	explored := slices.Concat(events, notes)
	for _, path := range paths {
		file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		for _, d := range file.Decls {
			if f, ok := d.(*ast.FuncDecl); ok && f.Name.Name == "apply" {
				name := fmt.Sprint(f.Recv.List[0].Type)
				if !slices.ContainsFunc(explored, func(e Event) bool { return Name(e) == name }) {
					t.Errorf("add %s to events or notes", name)
				}
			}
		}
	}
}

// The file observed.txt has the transitions that agents have made in the tests with servers. Their flag -transitions
// adds to it.
func TestObservedTransitionsAreAllowed(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("testdata/observed.txt")
	if err != nil || len(text) == 0 {
		t.Fatalf("got %d bytes and error %v", len(text), err)
	}
	missing, origins := map[string]bool{}, map[string]bool{}
	for line := range strings.Lines(string(text)) {
		missing[strings.TrimSpace(line)] = true
		origins[line[strings.Index(line, ": ")+2:strings.Index(line, " -> ")]] = true
	}
	for _, s := range reachable().states {
		if !origins[s.Summary()] {
			continue
		}
		for _, e := range events {
			delete(missing, fmt.Sprintf("%s: %s -> %s", Name(e), s.Summary(), step(s, e).to.Summary()))
		}
	}
	for line := range missing {
		t.Errorf("a real agent has made a transition that Next does not make: %s", line)
	}
}

// The table shows in a review what a change of this package does.
func TestTableOfTransitions(t *testing.T) {
	t.Parallel()
	const path = "testdata/transitions.txt"
	got := describeTransitions()
	if *update {
		if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if want, err := os.ReadFile(path); err != nil || string(want) != got {
		t.Errorf("%s differs (error %v): run this test with -update, and review the difference", path, err)
	}
}

// row sums up the allowed transitions of one event from one phase to another.
type row struct {
	event    string
	from, to Phase
}

func describeTransitions() string {
	type change struct {
		row
		before, after string
	}
	changes, inPhase := map[change]bool{}, map[Phase]map[string]bool{}
	for _, s := range reachable().states {
		if s.Paused || s.Released { // they only multiply the states
			continue
		}
		before := s.Summary()
		inPhase[s.Phase] = addWords(inPhase[s.Phase], conditions(before))
		for _, e := range events {
			if t := step(s, e); t.err == nil {
				changes[change{row{Name(e), s.Phase, t.to.Phase}, before, t.to.Summary()}] = true
			}
		}
	}
	seen, effects := map[row]map[string]bool{}, map[row]map[string]bool{}
	for c := range changes {
		before, after := conditions(c.before), conditions(c.after)
		seen[c.row] = addWords(seen[c.row], before)
		effects[c.row] = addWords(effects[c.row], slices.Concat(only("+", after, before), only("-", before, after)))
	}
	var lines []string
	for r := range seen {
		never := only("!", slices.Sorted(maps.Keys(inPhase[r.from])), slices.Collect(maps.Keys(seen[r])))
		words := append(never, slices.Sorted(maps.Keys(effects[r]))...)
		from, to := State{Phase: r.from}.Summary(), State{Phase: r.to}.Summary()
		line := fmt.Sprintf("%-17s %-10s -> %-10s %s", r.event, from, to, strings.Join(words, " "))
		lines = append(lines, strings.TrimSpace(line)+"\n")
	}
	slices.Sort(lines)
	return "# Event, phases, conditions that rule it out (!), and conditions that it may set (+) or clear (-).\n" +
		strings.Join(lines, "")
}

// conditions returns the words of a summary after the phase.
func conditions(summary string) []string { return strings.Fields(summary)[1:] }

func addWords(set map[string]bool, words []string) map[string]bool {
	if set == nil {
		set = map[string]bool{}
	}
	for _, w := range words {
		set[w] = true
	}
	return set
}

// only returns the words that are not among the others, each with a prefix.
func only(prefix string, words, others []string) (result []string) {
	for _, w := range words {
		if !slices.Contains(others, w) {
			result = append(result, prefix+w)
		}
	}
	return result
}
