package durable

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/cairndb/cairn/shard"
)

func TestStateSurvivesItsFile(t *testing.T) {
	t.Parallel()
	for _, want := range reachable().states {
		if want.Paused || want.Staged != (Staging{}) { // they only multiply the states
			continue
		}
		var got State
		text, err := json.Marshal(want)
		if err == nil {
			err = json.Unmarshal(text, &got)
		}
		if got != want || err != nil {
			t.Fatalf("got %+v and error %v from %s, want %+v", got, err, text, want)
		}
	}
}

func TestFilesOfVersion04Open(t *testing.T) {
	for text, want := range map[string]State{
		`{"Phase": "whole", "Epoch": 3, "Attached": 3, "Primary": true, "Unverified": true, "Async": true}`: {
			Phase: Whole, Epoch: 3, Attached: 3, Role: Primary, Async: true,
		},
		`{"Phase": "lost", "WasWhole": true, "Floor": {"Offset": 9}, "Unverified": true, "Async": true}`: {
			Phase: Lost, WasWhole: true, Role: FormerPrimary, Async: true,
		},
		`{"Phase": "whole", "Stamp": 9, "Async": true, "HBAFile": "/hba", "Tablespaces": "/a\u0000/b"}`: {
			Phase: Whole, ServerFiles: ServerFiles{HBAFile: "/hba"}, Tablespaces: "/a\x00/b",
		},
		`{"Phase": "recovering", "Stamp": 9, "Floor": {"Offset": 9}, "FromBackup": true}`: {
			Phase: Recovering, Stamp: 9, Floor: shard.Position{Offset: 9}, Origin: FromBackup,
		},
		`{"Phase": "recovering", "Superseded": true, "FromStandby": true}`: {
			Phase: Recovering, Superseded: true, FloorSuperseded: true, Origin: FromStandby,
		},
	} {
		var got State
		if err := json.Unmarshal([]byte(text), &got); got != want || err != nil || got.Check() != nil {
			t.Errorf("%s: got %+v and error %v, want %+v", text, got, err, want)
		}
	}
}

// An agent of version 0.4 must fence a primary that a later version has left behind.
func TestVersion04CanReadTheFile(t *testing.T) {
	text, err := json.Marshal(State{Phase: Whole, Role: Primary, ServerFiles: ServerFiles{ConfigFile: "/conf"}})
	for _, want := range []string{`"Primary":true`, `"Unverified":true`, `"ConfigFile":"/conf"`} {
		if !strings.Contains(string(text), want) || strings.Contains(string(text), "ServerFiles") || err != nil {
			t.Errorf("got %s and error %v, want %s at the top level", text, err, want)
		}
	}
}
