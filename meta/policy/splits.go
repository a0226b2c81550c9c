package policy

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// This file has the keys for the automatic splits and merges of a partitioned group. Two of them, split_size and
// split_load, also apply to the ranges of keyspaces.

// SplitLimits is the effective policy of a partitioned group for meta/shards/reshard.
type SplitLimits struct {
	BySize, ByLoad, Merge bool // the triggers that are on
	// Bytes and Load, in requests per second, are the limits of a shard. If a trigger is off, its limit has the default
	// value, and applies only to merges.
	Bytes      int64
	Load       float64
	MergeAfter time.Duration
	MaxShards  int
}

// RangeLimits are the limits at which a range with keys splits.
type RangeLimits struct {
	BySize bool
	Bytes  int64   // if BySize is not set, it applies only to merges
	Load   float64 // requests per second; 0: the range does not split by load
}

// noLimit is the stored value of a limit that is off.
const noLimit = math.MaxUint64

// SplitLimitsOf returns the limits of a partitioned group with this placement, which may be nil.
func SplitLimitsOf(p *metapb.PlacementPolicy) SplitLimits {
	limit := func(stored, otherwise uint64) uint64 {
		if stored == 0 || stored == noLimit {
			return otherwise
		}
		return stored
	}
	return SplitLimits{
		BySize:     p.GetSplitBytes() != noLimit,
		ByLoad:     p.GetSplitLoad() != noLimit,
		Merge:      p == nil || p.Merge == nil || *p.Merge,
		Bytes:      int64(limit(p.GetSplitBytes(), defaultSplitBytes)),
		Load:       float64(limit(p.GetSplitLoad(), base.SplitQPS)),
		MergeAfter: cmp.Or(time.Duration(p.GetMergeAfterMillis())*time.Millisecond, defaultMergeAfter),
		MaxShards:  int(cmp.Or(p.GetMaxShards(), defaultMaxShards)),
	}
}

// String returns the three triggers as assignments.
func (l SplitLimits) String() string {
	return fmt.Sprintf("split_size=%s split_load=%s merge=%s", orOff(l.BySize, FormatSize(uint64(l.Bytes))),
		orOff(l.ByLoad, formatNumber(uint64(l.Load))), orOff(l.Merge, "on"))
}

// FillSplitDefaults sets the keys for splits and merges that are not set in the placement of a partitioned group.
func FillSplitDefaults(p *metapb.PlacementPolicy) {
	l := SplitLimitsOf(p)
	p.SplitBytes, p.SplitLoad = cmp.Or(p.SplitBytes, uint64(l.Bytes)), cmp.Or(p.SplitLoad, uint64(l.Load))
	p.Merge, p.MergeAfterMillis, p.MaxShards = new(l.Merge), millis(l.MergeAfter), uint32(l.MaxShards)
}

// RangeLimitsOf returns the limits for the ranges of a keyspace: those of its own record, else those of the cluster's
// record, else the defaults.
func RangeLimitsOf(all []*metapb.PolicyRecord, ks base.KeyspaceID) RangeLimits {
	own, cluster := Of(all, ks).GetPlacement(), Of(all, wholeCluster).GetPlacement()
	limits := RangeLimits{BySize: true, Bytes: base.SplitBytes, Load: base.SplitQPS}
	switch bytes := cmp.Or(own.GetSplitBytes(), cluster.GetSplitBytes()); bytes {
	case 0:
	case noLimit:
		limits.BySize = false
	default:
		limits.BySize, limits.Bytes = true, int64(bytes)
	}
	switch load := cmp.Or(own.GetSplitLoad(), cluster.GetSplitLoad()); load {
	case 0:
	case noLimit:
		limits.Load = 0
	default:
		limits.Load = float64(load)
	}
	return limits
}

func splitKeys() []Key { return append(limitKeys(), partitionKeys()...) }

// limitKeys returns the keys that apply both to the ranges of keyspaces and to the shards of partitioned groups.
func limitKeys() []Key {
	keys := []Key{
		limitKey(Key{
			Name: "split_size",
			About: fmt.Sprintf("the size above which a range or shard splits (default: %s, and %s for a shard)",
				FormatSize(base.SplitBytes), FormatSize(defaultSplitBytes)),
			Details: "Smaller shards move sooner and balance more evenly. A shard splits only when all its voters " +
				"have caught up. A range is compared with a new limit after its next write.",
			Takes: "off, or a size such as 8GiB",
			low:   "4KiB",
			high:  "65536GiB",
		}, "off", func(p *metapb.PolicyRecord) *uint64 { return &ensurePlacement(p).SplitBytes },
			FormatSize, parseSize),
		limitKey(Key{
			Name: "split_load",
			About: fmt.Sprintf("the requests per second above which a range or shard splits (default: %d)",
				base.SplitQPS),
			Details: "Cairn balances whole shards, so choose at most half of the load that a node should serve. If " +
				"no split spreads the load, Cairn reports the shard as hot.",
			Takes: "off, or a number",
			low:   "1",
			high:  "1000000000",
		}, "off", func(p *metapb.PolicyRecord) *uint64 { return &ensurePlacement(p).SplitLoad },
			formatNumber, parseNumber),
	}
	for i := range keys {
		keys[i].PerKeyspace, keys[i].PartitionedOnly = true, true
		keys[i].Details += " A shard group does not inherit the cluster's value."
	}
	return keys
}

// partitionKeys returns the keys that only a partitioned group has.
func partitionKeys() []Key {
	keys := []Key{
		mergeKey(),
		durationKey("merge_after",
			fmt.Sprintf("how long two shards must be cold before they merge (default: %s)",
				FormatDuration(defaultMergeAfter)),
			func(p *metapb.PolicyRecord) *uint64 { return &ensurePlacement(p).MergeAfterMillis },
		).withDetails("Choose more than a day to keep the shards that a daily peak needs. The time starts again when " +
			"a shard gets a new leader, and Cairn measures for at least 5s, or 15s after a split by load."),
		numberKey("max_shards",
			fmt.Sprintf("the number of shards at which automatic splits stop (default: %d)", defaultMaxShards),
			1, 100_000, perKeyspace,
			func(p *metapb.PolicyRecord) *uint32 { return &ensurePlacement(p).MaxShards },
		).withDetails("Nodes that split at the same moment can exceed it by one shard each. It does not limit cairn " +
			"shard split."),
	}
	for i := range keys {
		keys[i].PerKeyspace, keys[i].GroupOnly, keys[i].PartitionedOnly = true, true, true
	}
	return keys
}

// limitKey is like numeric, but also accepts a word that turns the limit off.
func limitKey(
	k Key, off string, field func(*metapb.PolicyRecord) *uint64,
	format func(uint64) string, parse func(string) (uint64, error),
) Key {
	k = numeric(k, field, func(n uint64) string {
		if n == noLimit {
			return off
		}
		return format(n)
	}, func(s string) (uint64, error) {
		if s == off {
			return noLimit, nil
		}
		return parse(s)
	})
	k.numericValue = func(p *metapb.PolicyRecord) uint64 {
		if n := *field(nonNilView(p)); n != noLimit {
			return n
		}
		return 0
	}
	return k
}

func mergeKey() Key {
	return Key{
		Name:  "merge",
		About: "whether cold neighbors merge (default: on)",
		Details: "A shard is cold below a quarter of both split_size and split_load. A limit that is off counts with " +
			"its default. Cairn never removes a boundary that an operator has created.",
		Takes: "on or off",
		Get: func(p *metapb.PolicyRecord) string {
			if on := nonNilView(p).Placement.Merge; on != nil {
				return orOff(*on, "on")
			}
			return unset
		},
		set: func(p *metapb.PolicyRecord, value string) error {
			switch value {
			case unset:
				ensurePlacement(p).Merge = nil
			case "on", "off":
				ensurePlacement(p).Merge = new(value == "on")
			default:
				return errors.New("invalid value")
			}
			return nil
		},
	}
}

func orOff(on bool, value string) string {
	if on {
		return value
	}
	return "off"
}
