package policy

import (
	"errors"
	"reflect"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/scheduler"
)

func TestSetRoundTrips(t *testing.T) {
	for _, a := range []string{
		"replicas=5", "constraints=+region=eu:2,-zone=a,~ssd", "leaders=+zone=b",
		"replace_after=5m", "failed_share=33.3%",
		"failed_tier=zone", "moves_per_node=4", "moves=16", "snapshot_rate=64MiB",
		"pause_latency=250%", "imbalance=2.5%", "balance=off", "maintenance_window=Sat 02:00-05:00 Europe/Berlin",
	} {
		p := &metapb.PolicyRecord{}
		if err := Set(p, a); err != nil {
			t.Errorf("Set(%s): got error %v", a, err)
			continue
		}
		name, value, _ := strings.Cut(a, "=")
		for _, k := range Keys() {
			want := unset
			if k.Name == "balance" {
				want = "on"
			}
			if k.Name == name {
				want = value
			}
			if got := k.Get(p); got != want {
				t.Errorf("after %s: %s is %q, want %q", a, k.Name, got, want)
			}
		}
		if err := Set(p, name+"="+unset); err != nil || Check(p) != nil {
			t.Errorf("resetting %s: got error %v", name, err)
		}
	}
}

// TestSettingOneKeyKeepsOtherDefaults: setting one key does not change the defaults of the others.
func TestSettingOneKeyKeepsOtherDefaults(t *testing.T) {
	untouched := Cluster(nil)
	for _, a := range []string{
		"replicas=5", "constraints=-zone=a", "leaders=+zone=b", "replace_after=6m",
		"failed_share=50%",
		"failed_tier=rack", "moves_per_node=4", "moves=16", "snapshot_rate=32MiB",
		"pause_latency=250%", "imbalance=2.5%", "balance=off",
	} {
		p := &metapb.PolicyRecord{}
		if err := Set(p, a); err != nil {
			t.Fatal(err)
		}
		full := Cluster(p)
		for _, k := range Keys() {
			want := k.Get(untouched)
			if name, value, _ := strings.Cut(a, "="); k.Name == name {
				want = value
			}
			if got := k.Get(full); got != want {
				t.Errorf("after %s: %s is %q, want %q", a, k.Name, got, want)
			}
		}
	}
}

func TestSetRejectsInvalidValues(t *testing.T) {
	for a, says := range map[string]string{
		"replicas":                        "not KEY=VALUE",
		"x=1":                             "valid keys: replicas, survive, constraints",
		"replicas=0":                      "greater than 0",
		"replicas=6":                      "from 1 to 5",
		"replicas=x":                      "not a number",
		"replace_after=5":                 "not a time",
		"replace_after=1ms":               "from 1s to 168h",
		"replace_after=-5m":               "not a time",
		"snapshot_rate=64MB":              "not a size",
		"snapshot_rate=1":                 "from 1MiB",
		"failed_share=0.3":                "not a percentage",
		"failed_share=101%":               "from 1% to 100%",
		"failed_share=33.33%":             "one decimal place",
		"balance=maybe":                   "invalid value",
		"failed_tier=a=b":                 "not the key",
		"constraints=eu":                  "must begin with",
		"snapshot_rate=99999999999999GiB": "not a size",
		"pause_latency=50%":               "from 100%",
	} {
		if err := Set(&metapb.PolicyRecord{}, a); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("Set(%s): got error %v, want %q", a, err, says)
		}
	}
	if err := Set(&metapb.PolicyRecord{KeyspaceId: 100}, "moves=3"); err == nil ||
		!strings.Contains(err.Error(), "without --keyspace") {
		t.Errorf("Set of a cluster setting for a keyspace: got error %v", err)
	}
}

func record(t interface{ Fatal(...any) }, assignments ...string) *metapb.PolicyRecord {
	p := &metapb.PolicyRecord{}
	for _, a := range assignments {
		if err := Set(p, a); err != nil {
			t.Fatal(err)
		}
	}
	return p
}

func TestCheckRejectsInvalidPolicies(t *testing.T) {
	for says, p := range map[string]*metapb.PolicyRecord{
		"only placement":         {KeyspaceId: 100, Cluster: &metapb.ClusterPolicy{Moves: 3}},
		"from 1 to 5":            {Placement: &metapb.PlacementPolicy{Replicas: 9}},
		"more than replicas=3":   record(t, "replicas=3", "constraints=+region=eu:2,+region=us:2"),
		"required and forbidden": record(t, "constraints=+zone=a,-zone=a"),
		"must name a locality tier": {
			Placement: &metapb.PlacementPolicy{Constraints: []*metapb.Constraint{{Kind: 1, Value: "a b"}}},
		},
		"from 100% to 10000%": {Cluster: &metapb.ClusterPolicy{PauseLatencyPermille: 1}},
	} {
		err := Check(p)
		var refused *base.Refused
		if !errors.As(err, &refused) || !strings.Contains(err.Error(), says) {
			t.Errorf("Check(%v): got error %v, want %q", p, err, says)
		}
	}
	if err := Check(record(t, "replicas=5", "constraints=+region=eu:2,+region=us:2,~ssd")); err != nil {
		t.Error(err)
	}
}

// TestPoliciesAreInherited: the planner's policy combines the settings of a keyspace, those of the cluster, and the
// defaults.
func TestPoliciesAreInherited(t *testing.T) {
	cluster := record(t, "replicas=5", "constraints=+region=eu", "replace_after=2m", "imbalance=10%")
	shards := &metapb.PolicyRecord{KeyspaceId: 100}
	if err := Set(shards, "constraints=~ssd"); err != nil {
		t.Fatal(err)
	}
	own := &metapb.PolicyRecord{KeyspaceId: uint64(base.KeyspaceMeta)}
	if err := Set(own, "replicas=3"); err != nil {
		t.Fatal(err)
	}
	got := scheduler.Policies([]*metapb.PolicyRecord{shards, cluster, own})
	if d := got.Default; d.Replicas != 5 || len(d.Constraints) != 1 || d.FailedAfter != 2*time.Minute ||
		got.Imbalance != 0.1 || got.MovesPerNode != allocator.DefaultPolicy().MovesPerNode {
		t.Errorf("policy of the cluster: got %+v", got)
	}
	if s := got.Keyspaces[100]; s.Replicas != 5 || s.Constraints[0].String() != "~ssd" ||
		s.FailedAfter != 2*time.Minute {
		t.Errorf("policy of shards: got %+v", s)
	}
	if s := got.Keyspaces[base.KeyspaceMeta]; s.Replicas != 3 || s.Constraints[0].String() != "+region=eu" ||
		s.FailedAfter != allocator.DefaultPolicy().Keyspaces[base.KeyspaceMeta].FailedAfter {
		t.Errorf("policy of meta: got %+v", s)
	}
	if s := got.Keyspaces[base.KeyspaceRoot]; s.Replicas !=
		allocator.DefaultPolicy().Keyspaces[base.KeyspaceRoot].Replicas ||
		s.FailedAfter != allocator.DefaultPolicy().Keyspaces[base.KeyspaceMeta].FailedAfter {
		t.Errorf("policy of root: got %+v", s)
	}
	defaults := allocator.DefaultPolicy()
	defaults.ScatterWidth = 12
	if none := scheduler.Policies(nil); !reflect.DeepEqual(none, defaults) {
		t.Errorf("policy without records: got %+v", none)
	}
}

func TestClusterCannotShortenFailoverOfServers(t *testing.T) {
	for _, tc := range []struct {
		cluster, group          string
		wantServers, wantOthers time.Duration
	}{
		{unset, unset, 5 * time.Second, 1500 * time.Millisecond},
		{"0", unset, 5 * time.Second, 0},
		{"2s", unset, 5 * time.Second, 2 * time.Second},
		{"20s", unset, 20 * time.Second, 20 * time.Second},
		{"20s", "1s", time.Second, time.Second},
		{unset, "0", 0, 0},
	} {
		cluster, group := record(t, "failover_after="+tc.cluster), record(t, "failover_after="+tc.group)
		servers := FailoverAfter(group, cluster, 5*time.Second)
		others := FailoverAfter(group, cluster, 0 /* least */)
		if servers != tc.wantServers || others != tc.wantOthers {
			t.Errorf("cluster %s, group %s: got %s for servers and %s for others, want %s and %s",
				tc.cluster, tc.group, servers, others, tc.wantServers, tc.wantOthers)
		}
	}
}

// TestDisplayedValuesCanBeSet: the displayed value of each key can be set again, for any record.
func TestDisplayedValuesCanBeSet(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		p := &metapb.PolicyRecord{}
		for _, k := range Keys() {
			if k.numericValue == nil || rapid.Bool().Draw(t, k.Name) {
				continue
			}
			var lo, hi metapb.PolicyRecord
			if k.set(&lo, k.low) != nil || k.set(&hi, k.high) != nil {
				t.Fatalf("%s: invalid limits", k.Name)
			}
			n := rapid.Uint64Range(k.numericValue(&lo), k.numericValue(&hi)).Draw(t, "n")
			switch k.Name {
			case "snapshot_rate":
				p2 := ensureCluster(p)
				p2.SnapshotBytesPerSecond = n
			case "replace_after":
				ensureCluster(p).FailedAfterMillis = n
			case "imbalance":
				ensureCluster(p).ImbalancePermille = uint32(n)
			}
		}
		back := &metapb.PolicyRecord{}
		for _, k := range Keys() {
			if err := k.Set(back, k.Get(p)); err != nil {
				t.Fatalf("Set(%s): got error %v", k.Name, err)
			}
		}
		ensurePlacement(p) // Set creates missing parts, too
		ensureCluster(p)
		if !proto.Equal(p, back) {
			t.Fatalf("%v was displayed and set as %v", p, back)
		}
	})
}

// Check compares all pairs of constraints, and any viewer can call it through what-if.
func TestCheckRejectsTooManyConstraints(t *testing.T) {
	p := &metapb.PolicyRecord{Placement: &metapb.PlacementPolicy{}}
	for n := 1; n <= allocator.MaxConstraints+1; n++ {
		p.Placement.Constraints = append(p.Placement.Constraints, &metapb.Constraint{
			Kind:  metapb.ConstraintKind_CONSTRAINT_KIND_REQUIRED,
			Value: "ssd",
		})
		if err := Check(p); (err != nil) != (n > allocator.MaxConstraints) {
			t.Errorf("%d constraints: got %v, want an error only above %d", n, err, allocator.MaxConstraints)
		}
	}
}
