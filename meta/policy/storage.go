package policy

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
)

// This file lists the keys that need the help of a storage. docs/reference/policy-support.md shows the result for
// each storage that Cairn ships.

// Feature is an optional ability of a storage, on which some keys depend.
type Feature string

// The features.
const (
	Throttle Feature = "throttle" // shard.Throttler
	Traffic  Feature = "traffic"  // shard.Vitals.Traffic
	Backup   Feature = "backup"   // shard.Archiver
	InSync   Feature = "in-sync"  // shard.InSync
	Split    Feature = "split"    // shard.Splitter
	Failover Feature = "failover" // Cairn elects the leaders
	Learners Feature = "learners" // not shard.Description.SingleLearner
)

// need says that some keys have no effect without a feature.
type need struct {
	feature Feature
	keys    []string
	because string // completes "its storage"
}

var needs = []need{
	{Throttle, []string{"snapshot_rate", "pause_latency"}, "cannot limit the rate at which it copies"},
	{Traffic, []string{"pause_latency"}, "does not report the requests of its clients"},
	{Backup, []string{"full_backups", "incremental_backups"}, "takes no backups"},
	{InSync, []string{"witnesses", "witness_constraints"}, "cannot keep an in-sync set"},
	{Split, []string{"split_size", "split_load", "merge", "merge_after", "max_shards"}, "cannot split shards"},
	{Failover, []string{"failover_after"}, "elects its own leaders"},
	{Learners, []string{"observers", "observer_constraints"}, "allows only one learner, which moves need"},
}

// Ignored returns a sentence for each key that a group sets or inherits from the cluster, and that a storage without
// some features does not obey. Both records may be nil.
func Ignored(group string, lacks []string, own, cluster *metapb.PolicyRecord) (sentences []string) {
	for _, k := range Keys() {
		isSet := k.Get(own) != unset || k.Get(cluster) != unset && !k.PartitionedOnly
		i := slices.IndexFunc(needs, func(n need) bool {
			return slices.Contains(n.keys, k.Name) && slices.Contains(lacks, string(n.feature))
		})
		if isSet && i >= 0 {
			sentences = append(sentences,
				fmt.Sprintf("the group %s does not obey %s, because its storage %s", group, k.Name, needs[i].because))
		}
	}
	return sentences
}

// Added returns a record with the keys that updated sets and old does not, if they need a feature that only a storage
// can declare. It returns nil if there are none. It leaves out failover_after: CheckGroup knows enough about that key,
// and an operator who sets it during an outage must not wait for the storages.
func Added(old, updated *metapb.PolicyRecord) (added *metapb.PolicyRecord) {
	for _, k := range Keys() {
		isNeeded := func(n need) bool { return n.feature != Failover && slices.Contains(n.keys, k.Name) }
		if k.Get(old) != unset || k.Get(updated) == unset || !slices.ContainsFunc(needs, isNeeded) {
			continue
		}
		if added == nil {
			added = &metapb.PolicyRecord{}
		}
		_ = k.set(added, k.Get(updated)) // Check refuses an invalid value
	}
	return added
}
