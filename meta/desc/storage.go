package desc

import (
	"fmt"
	"slices"
	"strings"

	"github.com/cairndb/cairn/api/metapb"
)

// ImpliedStorage returns the description of the storage "none", which has no agents to declare it. It returns nil for
// any other name.
func ImpliedStorage(name string) *metapb.StorageDescription {
	if name != "none" {
		return nil
	}
	return &metapb.StorageDescription{Name: name, Modes: []string{ModeDataless.String()}, Splits: true}
}

// SetDefaultMode gives a new group the default mode of its storage, unless the group has a mode. It leaves the mode
// open instead of setting ModeMajority, because that default depends on the number of witnesses.
func SetDefaultMode(g *metapb.ShardGroup, s *metapb.StorageDescription) {
	if g.Acks != metapb.ShardAcks_SHARD_ACKS_UNSPECIFIED || GroupMode(g) != ModeMajority || len(s.GetModes()) == 0 {
		return
	}
	if mode, err := ParseMode(s.Modes[0]); err == nil && mode != ModeMajority {
		SetGroupMode(g, mode)
	}
}

// CheckStorageMode returns an error if a storage has declared that it cannot keep the guarantees of a mode. s may be
// nil.
func CheckStorageMode(s *metapb.StorageDescription, mode Mode) error {
	if s == nil || slices.Contains(s.Modes, mode.String()) {
		return nil
	}
	name := mode.String()
	if mode == ModeInSync {
		name += ", which witnesses need"
	}
	return fmt.Errorf("the storage %s does not support the mode %s (supported: %s)",
		s.Name, name, strings.Join(s.Modes, ", "))
}

// CheckStorage returns an error if a storage has declared that it cannot run a new group. s may be nil.
func CheckStorage(s *metapb.StorageDescription, g *metapb.ShardGroup, witnesses uint32) error {
	mode := GroupMode(g)
	if mode == ModeMajority && witnesses > 0 {
		mode = ModeInSync
	}
	switch err := CheckStorageMode(s, mode); {
	case err != nil:
		return fmt.Errorf("%w: for its default, use --storage %s without --replication and witnesses", err, s.Name)
	case s == nil:
	case PartitionedGroup(g) && !s.Splits:
		return fmt.Errorf("the storage %s cannot split its shards: omit --partition", s.Name)
	case g.Upstream != "" && !s.Follows:
		return fmt.Errorf("the storage %s cannot follow a foreign primary: omit --follow", s.Name)
	}
	return nil
}
