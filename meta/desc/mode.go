package desc

import (
	"fmt"
	"strings"

	"github.com/cairndb/cairn/api/metapb"
)

// Mode is the way in which a shard replicates its writes and gets its leader. Descriptors and the records of groups
// store it in three fields: acks, election and dataless. Only five of their combinations are valid, so code that
// depends on them switches on the mode instead.
type Mode uint8

// The modes. Cairn elects the leaders in all of them except ModeSelfElecting.
const (
	ModeNone         Mode = iota // the range or keyspace has keys, and stands for no shard
	ModeMajority                 // a write needs a majority of the copies
	ModeInSync                   // a write needs all copies of the in-sync set, which the descriptor lists
	ModeAsync                    // a write needs only the leader, so a failover may lose the latest writes
	ModeSelfElecting             // the database has its own consensus protocol, and Cairn only places its members
	ModeDataless                 // the shard has an owner, but no data
)

// ModeOf returns the present mode of the shard that a range stands for. d may be nil.
func ModeOf(d *metapb.RangeDescriptor) Mode {
	s := d.GetShard()
	if s == nil {
		return ModeNone
	}
	return decodeMode(s.Acks, s.Election, s.Dataless)
}

// GroupMode returns the mode in which the shards of a group start. A change of the policy witnesses may later convert
// them between ModeMajority and ModeInSync. g may be nil.
func GroupMode(g *metapb.ShardGroup) Mode {
	if g == nil {
		return ModeNone
	}
	return decodeMode(g.Acks, g.Election, g.Dataless)
}

// SetGroupMode sets the three fields that store the mode of a group.
func SetGroupMode(g *metapb.ShardGroup, m Mode) {
	g.Acks = metapb.ShardAcks_SHARD_ACKS_MAJORITY
	g.Election = metapb.ShardElection_SHARD_ELECTION_CAIRN
	g.Dataless = m == ModeDataless
	switch m {
	case ModeInSync:
		g.Acks = metapb.ShardAcks_SHARD_ACKS_IN_SYNC
	case ModeAsync:
		g.Acks = metapb.ShardAcks_SHARD_ACKS_ASYNC
	case ModeSelfElecting:
		g.Election = metapb.ShardElection_SHARD_ELECTION_DATABASE
	}
}

// CheckGroupMode returns an error if the fields of a group ask for two modes at once. SetGroupMode cannot cause that,
// but a client of the API sets each field separately.
func CheckGroupMode(g *metapb.ShardGroup) error {
	mode := GroupMode(g)
	other := decodeMode(g.Acks, metapb.ShardElection_SHARD_ELECTION_CAIRN, false /* dataless */) // by the acks alone
	if mode == ModeSelfElecting && g.Dataless {
		other = ModeDataless
	}
	if other != mode && other != ModeMajority {
		return fmt.Errorf("a shard group cannot be both %s and %s: choose one mode of replication", mode, other)
	}
	return nil
}

// ParseMode returns the mode that has one of the names in ModeNames.
func ParseMode(name string) (Mode, error) {
	for m := ModeMajority; m <= ModeDataless; m++ {
		if m.String() == name {
			return m, nil
		}
	}
	return ModeNone, fmt.Errorf("unknown value %q (valid: %s)", name, strings.Join(ModeNames(), ", "))
}

// ModeNames returns the names of the modes that a shard can have.
func ModeNames() (names []string) {
	for m := ModeMajority; m <= ModeDataless; m++ {
		names = append(names, m.String())
	}
	return names
}

// String returns the name by which operators know the mode.
func (m Mode) String() string {
	switch m {
	case ModeMajority:
		return "majority"
	case ModeInSync:
		return "in-sync"
	case ModeAsync:
		return "async"
	case ModeSelfElecting:
		return "self-electing"
	case ModeDataless:
		return "dataless"
	}
	return "none"
}

func decodeMode(acks metapb.ShardAcks, election metapb.ShardElection, dataless bool) Mode {
	switch {
	case election == metapb.ShardElection_SHARD_ELECTION_DATABASE:
		return ModeSelfElecting
	case dataless:
		return ModeDataless
	case acks == metapb.ShardAcks_SHARD_ACKS_IN_SYNC:
		return ModeInSync
	case acks == metapb.ShardAcks_SHARD_ACKS_ASYNC:
		return ModeAsync
	}
	return ModeMajority
}
