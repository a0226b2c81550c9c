package slots

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"slices"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
)

func TestStandbyDropsOnlyWhatIsDroppedOrUnusable(t *testing.T) {
	var (
		none    []Slot
		slot    = []Slot{{Name: "s", Plugin: "p", Database: "d", Confirmed: 1}}
		ahead   = []Slot{{Name: "s", Plugin: "p", Database: "d", Confirmed: 2}}
		invalid = []Slot{{Name: "s", Plugin: "p", Database: "d", Invalid: true}}
		other   = []Slot{{Name: "s", Plugin: "p", Database: "other"}}
		name    = []string{"s"}
	)
	for _, c := range []struct {
		name              string
		copies, originals []Slot
		known             []string
		want              Plan
	}{
		{"equal", slot, slot, name, Plan{}},
		{"behind", slot, ahead, name, Plan{Advance: ahead}},
		{"ahead", ahead, slot, nil, Plan{}},
		{"new", none, slot, nil, Plan{Missing: slot}},
		{"dropped on the primary", slot, none, name, Plan{Drop: name}},
		{"never on the primary", slot, none, []string{"t"}, Plan{Orphaned: name}},
		{"invalid copy", invalid, slot, nil, Plan{Drop: name, Missing: slot}},
		{"invalid last copy", invalid, none, nil, Plan{Drop: name, Lost: name}},
		{"invalid original", slot, invalid, name, Plan{Orphaned: name}},
		{"both are invalid", invalid, invalid, name, Plan{Drop: name, Lost: name}},
		{"replaced on the primary", slot, other, name, Plan{Drop: name, Missing: other}},
		{"name taken after a loss", slot, other, nil, Plan{Drop: name, Lost: name, Missing: other}},
	} {
		if got := Compare(c.copies, c.originals, c.known, nil /* orphans */); fmt.Sprint(got) != fmt.Sprint(c.want) {
			t.Errorf("%s: got %+v, want %+v", c.name, got, c.want)
		}
	}
}

func TestOrphanFollowsOnlySlotThatPrimaryHasInherited(t *testing.T) {
	orphan, original, name := []Slot{{Name: "s", Confirmed: 1}}, []Slot{{Name: "s", Confirmed: 2}}, []string{"s"}
	if got := Compare(orphan, original, nil /* known */, name); fmt.Sprint(got) != fmt.Sprint(Plan{Orphaned: name}) {
		t.Errorf("with a new slot: got %+v, want that the copy is kept", got)
	}
	if got := Compare(orphan, original, name, name); fmt.Sprint(got) != fmt.Sprint(Plan{Advance: original}) {
		t.Errorf("with an inherited slot: got %+v, want that the copy advances", got)
	}
}

func TestOnlyRecordsOfPresentTimelineCount(t *testing.T) {
	got := knownOn(3, Record{Timeline: 2, Names: []string{"a"}}, Record{Timeline: 3, Names: []string{"b"}},
		parseRecord([]byte(`{"Timeline": 3, "Names": ["c", 1]}`)))
	if !slices.Equal(got, []string{"b"}) {
		t.Errorf("got %v, want [b]", got)
	}
}

func stateFile(database, persistency uint32) []byte {
	state := make([]byte, 200)
	binary.NativeEndian.PutUint32(state[80:], database)
	binary.NativeEndian.PutUint32(state[84:], persistency)
	return state
}

func TestNewPrimaryReportsSlotsThatItLacksOnce(t *testing.T) {
	s := server.Server{Data: t.TempDir()}
	err := errors.Join(
		Install(s, "logical", stateFile(5, 0)),
		Install(s, "physical", stateFile(0, 0)),
		Install(s, "cairn_r2", stateFile(0, 0)),
		Install(s, "temporary", stateFile(5, 2)),
		Install(s, "unfinished"+unfinishedSuffix, stateFile(5, 0)),
		Record{Timeline: 1, Names: []string{"logical", "missing"}}.Write(s))
	if err != nil {
		t.Fatal(err)
	}
	if got, err := PhysicalOnDisk(s); err != nil || !slices.Equal(got, []string{"physical"}) {
		t.Errorf("got the physical slots %v and the error %v, want only that of the user", got, err)
	}
	if lost, err := Inherit(s, 2); err != nil || !slices.Equal(lost, []string{"missing"}) {
		t.Errorf("got %v and the error %v, want [missing]", lost, err)
	}
	if got := knownOn(2, ReadRecord(s)); !slices.Equal(got, []string{"logical"}) {
		t.Errorf("got the inherited slots %v, want [logical]", got)
	}
	if err := os.RemoveAll(s.Path("pg_replslot", "logical")); err != nil { // a user drops it
		t.Fatal(err)
	}
	if lost, err := Inherit(s, 3); err != nil || len(lost) > 0 {
		t.Errorf("after a restart of the primary: got %v and the error %v, want no loss", lost, err)
	}
}

func TestRecordFollowsTimeline(t *testing.T) {
	s, names := server.Server{Data: t.TempDir()}, []string{"s"}
	err := errors.Join(os.Mkdir(s.Path("pg_replslot"), 0o700),
		Record{Timeline: 1, Names: names}.Write(s), Record{Timeline: 2, Names: names}.Write(s))
	if got := ReadRecord(s); err != nil || got.Timeline != 2 {
		t.Errorf("got %+v and the error %v, want timeline 2", got, err)
	}
}
