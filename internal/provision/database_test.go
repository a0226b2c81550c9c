package provision

import (
	"maps"
	"testing"

	"github.com/cairndb/cairn/internal/provision/declaration"
)

func TestPlaceholderIsInNoScheduledSnapshot(t *testing.T) {
	file := &declaration.File{Policy: declaration.Policy{"snapshots": "@hourly", "snapshot_keep": "3"}}
	got := placeholderOf(Database{Group: "pg", File: file}, true /* isNew */).Policy
	if want := (declaration.Policy{"snapshot_keep": "3"}); !maps.Equal(got, want) {
		t.Errorf("got the policy %v, want %v", got, want)
	}
	if file.Policy["snapshots"] == "" {
		t.Error("the declaration of the finished database has lost its schedule")
	}
}
