package policy

import (
	"cmp"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/scheduler"
)

func TestRetiredKeysNameTheirReplacement(t *testing.T) {
	for _, a := range []string{"failed_after=5m", "failed_after_own=5m"} {
		if err := Set(&metapb.PolicyRecord{}, a); err == nil || !strings.Contains(err.Error(), "replace_after") {
			t.Errorf("%s: got %v, want an error that names replace_after", a, err)
		}
	}
}

func TestStoredValueOfRetiredKeyAppliesUntilReset(t *testing.T) {
	p := &metapb.PolicyRecord{Cluster: &metapb.ClusterPolicy{FailedAfterOwnMillis: 90_000}}
	for _, step := range []struct {
		assignment string
		wait       time.Duration
		listed     bool
	}{
		{"replace_after=7m", 90 * time.Second, true},
		{"failed_after_own=default", 30 * time.Second, false},
		{"replace_after=3s", 3 * time.Second, false},
	} {
		if err := cmp.Or(Set(p, step.assignment), Check(p)); err != nil {
			t.Fatal(err)
		}
		wait := scheduler.Policies([]*metapb.PolicyRecord{p}).Keyspaces[base.KeyspaceMeta].FailedAfter
		if listed := len(KeysOf(p)) > len(Keys()); wait != step.wait || listed != step.listed {
			t.Errorf("after %s: got %s, listed %t; want %s, %t", step.assignment, wait, listed, step.wait, step.listed)
		}
	}
}
