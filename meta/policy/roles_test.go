package policy

import (
	"cmp"
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
)

func TestRolesAreValidated(t *testing.T) {
	async := &metapb.ShardGroup{Acks: metapb.ShardAcks_SHARD_ACKS_ASYNC}
	selfElecting := &metapb.ShardGroup{Election: metapb.ShardElection_SHARD_ELECTION_DATABASE}
	for _, c := range []struct {
		keys  string
		group *metapb.ShardGroup
		want  string // part of the error; empty if the policy is valid
	}{
		{"replicas=2 witnesses=1 min_copies=2", nil, ""},
		{"replicas=4 witnesses=1 observers=3 never_lead=+zone=b,-ssd", nil, ""},
		{"replicas=3 witnesses=0 observers=0", selfElecting, ""},
		{"observers=1", async, ""},
		{"witnesses=1", nil, "own number of copies"},
		{"replicas=1 witnesses=2", nil, "more copies than witnesses"},
		{"replicas=5 witnesses=1", nil, "at most 5 voters"},
		{"replicas=2 witnesses=1 min_copies=3", nil, "no write could succeed"},
		{"replicas=3 min_copies=2", nil, "only to a group with witnesses"},
		{"replicas=2 witnesses=1", async, "asynchronous"},
		{"observers=1", selfElecting, ""},
		{"never_lead=+zone=a", selfElecting, "with the key leaders"},
		{"replicas=2 witnesses=1", selfElecting, "elects its own leaders"},
		{"observers=1", &metapb.ShardGroup{Dataless: true}, "without data"},
		{"observers=1 observer_constraints=+region=us:2", nil, "more than observers=1"},
		{"witness_constraints=+zone=a,-zone=a", nil, "required and forbidden"},
		{"failover_after=5s", selfElecting, "elects its own leaders"},
		{"replicas=2", selfElecting, ""},
		{"witness_constraints=+zone=a", async, "asynchronous"},
		{"split_size=1MiB", &metapb.ShardGroup{Dataless: true, Partition: 1}, "without data"},
		{"never_lead=~zone=a", nil, "no preference"},
	} {
		p := record(t, strings.Fields(c.keys)...)
		p.ShardGroup = "orders"
		err := cmp.Or(Check(p), CheckGroup(p.Placement, c.group))
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got error %v, want %q", c.keys, err, c.want)
		}
	}
}

func TestRolesApplyOnlyToWholeGroups(t *testing.T) {
	p := record(t, "observers=1")
	if Check(p) == nil {
		t.Error("the cluster's policy accepted observers")
	}
	if _, err := WithShard(&metapb.PolicyRecord{}, &metapb.ShardPolicy{Placement: p.Placement}); err == nil {
		t.Error("a single shard accepted observers")
	}
}

func TestNeverLeadsMatchesAnyEntry(t *testing.T) {
	node := &metapb.NodeRecord{Attributes: []string{"ssd"}}
	for value, want := range map[string]bool{"default": false, "+hdd,+ssd": true, "-ssd": false, "-zone=a": true} {
		if got := NeverLeads(record(t, "never_lead="+value).Placement, node); got != want {
			t.Errorf("never_lead=%s: got %t, want %t", value, got, want)
		}
	}
}
