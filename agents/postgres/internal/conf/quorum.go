package conf

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/cairndb/cairn/shard"
)

// SelfName is the application_name with which the agent acknowledges the commits of a primary that is alone.
const SelfName = "cairn_self"

// VoterName is the application_name of a whole copy that follows a foreign primary, and the start of GroupVoterName.
// No rule lists it, so such a copy cannot acknowledge the commits of another Cairn cluster.
func VoterName(replica uint64, e shard.Epoch) string {
	return fmt.Sprintf("%s_e%d", SlotName(replica), e)
}

// GroupVoterName is the application_name with which a whole copy streams from its leader. It contains the epoch, so
// only a copy that has accepted the epoch can acknowledge. It contains the group, because a standby that has missed the
// drop of its group may connect to the primary of another group, with the replica and the epoch of a real member.
func GroupVoterName(replica uint64, e shard.Epoch, group uint64) string {
	return fmt.Sprintf("%s_g%d", VoterName(replica, e), group)
}

// WholeName returns the application_name with which a whole member of c streams.
func WholeName(c shard.Copy, replica uint64) string {
	if c.Mode.Upstream != "" {
		return VoterName(replica, c.Epoch)
	}
	return GroupVoterName(replica, c.Epoch, c.GroupID)
}

var groupInName = regexp.MustCompile(`^cairn_r\d+_e\d+_g(\d+)$`)

// IsOfOtherGroup reports whether a name is the GroupVoterName of a copy that does not belong to the group.
func IsOfOtherGroup(name string, group uint64) bool {
	m := groupInName.FindStringSubmatch(name)
	return m != nil && m[1] != fmt.Sprint(group)
}

// NonVoterName is the application_name of a copy that is not whole. synchronous_standby_names never lists this name, so
// such a copy cannot acknowledge commits.
func NonVoterName(replica uint64) string { return SlotName(replica) + NonVoterSuffix }

// NonVoterSuffix ends each NonVoterName.
const NonVoterSuffix = "_copy"

// QuorumRule returns synchronous_standby_names for the leader c. PostgreSQL has only one list. So during a change of
// members, the rule asks for so many standbys that any choice of them includes a majority of the old voters and a
// majority of the new voters. With an in-sync set, the rule asks for all voters, and is never empty.
func QuorumRule(c shard.Copy) string {
	var names []string
	for _, m := range otherVoters(c) {
		names = append(names, GroupVoterName(m.Replica, c.Epoch, c.GroupID))
	}
	if c.Mode.All && len(names) == 0 {
		return SelfName
	} else if c.Mode.All {
		return anyOf(len(names), names)
	}
	n := 0
	for _, old := range []bool{true, false} {
		voters, standbys := 0, 0
		for _, m := range c.Members {
			if m.Voter && (old && !m.Joining || !old && !m.Leaving) {
				voters++
				if m.Replica != c.Replica {
					standbys++
				}
			}
		}
		// need is the number of standbys that complete a majority of this set of voters. In the worst case, all the
		// listed standbys outside the set acknowledge first.
		if need := voters/2 + 1 - (voters - standbys); need > 0 {
			n = max(n, len(names)-standbys+need)
		}
	}
	if c.Mode.Async || n == 0 {
		return ""
	}
	return anyOf(n, names)
}

func anyOf(n int, names []string) string {
	return fmt.Sprintf("ANY %d (%s)", n, strings.Join(names, ", "))
}

// otherVoters returns the voters except for the local copy.
func otherVoters(c shard.Copy) []shard.Member {
	return slices.DeleteFunc(slices.Clone(c.Members), func(m shard.Member) bool {
		return !m.Voter || m.Replica == c.Replica
	})
}
