package conf

import (
	"fmt"
	"math/bits"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/shard"
)

// Any set of standbys that satisfies the rule must form, with the leader, a majority of both the old and the new
// voters. If the rule asked for one standby fewer, some set would not.
func TestQuorumRuleIsTheSmallestSafeOne(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		c := shard.Copy{Replica: 0, Epoch: 7, Mode: shard.Mode{All: rapid.Bool().Draw(t, "all")}}
		kinds := []shard.Member{{Voter: true}, {Voter: true, Joining: true}, {Voter: true, Leaving: true}, {}}
		c.Members = append(c.Members, rapid.SampledFrom(kinds[:3]).Draw(t, "leader"))
		c.Members = append(c.Members, rapid.SliceOfN(rapid.SampledFrom(kinds), 0, 6).Draw(t, "others")...)
		if !slices.Contains(c.Members, kinds[0]) {
			c.Members = append(c.Members, kinds[0]) // so that there are both old and new voters
		}
		rule, named, n := "", uint(0), 0
		for i := range c.Members {
			c.Members[i].Replica = uint64(i)
		}
		rule = QuorumRule(c)
		if c.Mode.All && rule == "" {
			t.Fatal("the rule for an in-sync set is empty")
		}
		_, _ = fmt.Sscanf(rule, "ANY %d", &n) // an empty rule or SelfName asks for none
		for i := range c.Members {
			if strings.Contains(rule, VoterName(uint64(i), c.Epoch)) {
				named |= 1 << i
			}
		}
		smallerIsSafe := n > 0
		for acks := range uint(1) << len(c.Members) {
			committed := c.Committed(func(m shard.Member) uint64 { return uint64((acks | 1) >> m.Replica & 1) }) == 1
			switch count := bits.OnesCount(acks & named); {
			case count >= n && !committed:
				t.Fatalf("%s is satisfied by the replicas %b, which are no quorum", rule, acks)
			case count == n-1 && !committed:
				smallerIsSafe = false
			}
		}
		if smallerIsSafe {
			t.Fatalf("%s asks for more standbys than it needs", rule)
		}
	})
}

func TestQuorumRule(t *testing.T) {
	kinds := map[rune]shard.Member{
		'v': {Voter: true}, 'j': {Voter: true, Joining: true}, 'l': {Voter: true, Leaving: true}, 'o': {Observer: true},
	}
	for _, tc := range []struct {
		members string // the first one leads
		copy    shard.Copy
		want    string
	}{
		{"v", shard.Copy{}, ""},
		{"vvvo", shard.Copy{}, "ANY 1 (cairn_r1_e0_g0, cairn_r2_e0_g0)"},
		{
			"vvlj", shard.Copy{},
			"ANY 2 (cairn_r1_e0_g0, cairn_r2_e0_g0, cairn_r3_e0_g0)",
		},
		{"vl", shard.Copy{Epoch: 7, GroupID: 9}, "ANY 1 (cairn_r1_e7_g9)"},
		{"vvv", shard.Copy{Mode: shard.Mode{Async: true}}, ""},
		{"vvv", shard.Copy{Mode: shard.Mode{All: true}}, "ANY 2 (cairn_r1_e0_g0, cairn_r2_e0_g0)"},
		{"vo", shard.Copy{Mode: shard.Mode{All: true}}, SelfName},
	} {
		for i, kind := range tc.members {
			m := kinds[kind]
			m.Replica = uint64(i)
			tc.copy.Members = append(tc.copy.Members, m)
		}
		if got := QuorumRule(tc.copy); got != tc.want {
			t.Errorf("%s: got %q, want %q", tc.members, got, tc.want)
		}
	}
}
