package policy

import (
	"reflect"
	"slices"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/scheduler"
)

func TestKeysReachPlanner(t *testing.T) {
	defaults := scheduler.Policies([]*metapb.PolicyRecord{record(t)})
	for _, assignment := range []string{
		"replicas=5", "constraints=+ssd", "leaders=+ssd", "failed_share=50%", "failed_tier=rack", "moves_per_node=7",
		"moves=7", "imbalance=20%", "scatter_width=20", "balance=off",
	} {
		if reflect.DeepEqual(scheduler.Policies([]*metapb.PolicyRecord{record(t, assignment)}), defaults) {
			t.Errorf("%s does not change the planner's policy", assignment)
		}
	}
}

func TestOnlyInheritedKeysAreIgnored(t *testing.T) {
	cluster := record(t, "split_size=1GiB", "pause_latency=300%", "moves=3")
	got := Ignored("kv", []string{string(Split), string(Traffic)}, nil /* own */, cluster)
	want := "the group kv does not obey pause_latency, because its storage does not report the requests of its clients"
	if !slices.Equal(got, []string{want}) {
		t.Errorf("got %q, want only %q", got, want)
	}
}

func TestKeysThatEndOutageNeedNoStorage(t *testing.T) {
	old := record(t, "replicas=2", "witnesses=1")
	if got := Added(old, record(t, "replicas=2", "witnesses=1", "min_copies=1", "failover_after=0")); got != nil {
		t.Errorf("got %v, want no key about which the storages must be asked", got)
	}
}
