package workloads

import (
	"bytes"
	"slices"

	"github.com/cairndb/cairn/linearizability"
)

// Kinds returns all workloads.
func Kinds() []linearizability.Kind { return slices.Clone(kinds) }

// kinds lists the workloads. Variants named spread run in a keyspace with many ranges, but each transaction stays
// within one range. Variants named cross send transactions that span several ranges.
var kinds = []linearizability.Kind{
	{
		Name:  "register",
		About: "put, get, delete and compare-and-set on few keys: each key is linearizable",
		New:   newRegister,
	},
	{
		Name:     "spread",
		About:    "like register, but in a keyspace with many ranges: each key is linearizable",
		New:      newSpread,
		SplitKey: splitAtKey,
	},
	{
		Name:     "spread-append",
		About:    "like append, but in a keyspace with many ranges, with several groups at once",
		New:      newSpreadAppend,
		SplitKey: splitAtGroup,
	},
	{
		Name:     "spread-bank",
		About:    "like bank, but in a keyspace with many ranges, with several banks at once",
		New:      newSpreadBank,
		SplitKey: splitAtGroup,
	},
	{
		Name:     "snapshot",
		About:    "writes of single keys and multi-range reads, in pages and at old revisions: strictly serializable",
		New:      newSnapshot,
		SplitKey: splitAtKey,
	},
	{Name: "set", About: "adds unique elements and reads all: no element is lost or unknown", New: newSet},
	{Name: "append", About: "appends to lists in several keys: strictly serializable transactions", New: newAppend},
	{Name: "txn", About: "transactions that read, write and delete several keys, in both branches", New: newTxn},
	{Name: "bank", About: "transfers between accounts: every read returns the same total", New: newBank},
	{
		Name: "placement",
		About: "finds ranges by the index and by redirects: " +
			"the listed nodes serve, and generations never decrease",
		New:             newPlacement,
		ObservesCluster: true,
	},
	{
		Name: "liveness",
		About: "reads node records and sends requests to unhealthy nodes: " +
			"epochs never decrease, and fenced nodes do not serve",
		New:             newLiveness,
		ObservesCluster: true,
	},
	{
		Name: "watch",
		About: "watches keys, groups and the whole keyspace, from past, current and future revisions, " +
			"while others write: all guarantees of a watch",
		New:         newWatch,
		UsesWatches: true,
	},
	{
		Name:        "spread-watch",
		About:       "like watch, but in a keyspace with many ranges",
		New:         newSpreadWatch,
		SplitKey:    splitAtGroup,
		UsesWatches: true,
	},
	{
		Name: "lock",
		About: "sessions compete for locks and write with fencing tokens: " +
			"no lease ends early, and tokens never decrease",
		New:        newLock,
		UsesLeases: true,
	},
	{
		Name:       "spread-lock",
		About:      "like lock, but leases, locks and registers may be in different ranges",
		New:        newSpreadLock,
		SplitKey:   splitAtGroup,
		UsesLeases: true,
	},
	{
		Name:     "cross-append",
		About:    "like append, but with the lists of a transaction in several ranges",
		New:      newCrossAppend,
		SplitKey: splitAfterKey,
	},
	{
		Name:     "cross-bank",
		About:    "like bank, but with the accounts in several ranges",
		New:      newCrossBank,
		SplitKey: splitAfterKey,
	},
	{
		Name:     "cross-snapshot",
		About:    "like snapshot, but some requests are transactions over several ranges",
		New:      newCrossSnapshot,
		SplitKey: splitAfterKey,
	},
	{
		Name:        "cross-watch",
		About:       "like watch, but writes span several ranges: the events of a write arrive together",
		New:         newCrossWatch,
		SplitKey:    splitAfterKey,
		UsesWatches: true,
	},
	{
		Name:       "cross-lock",
		About:      "like lock, but with the queue of a lock in several ranges",
		New:        newCrossLock,
		SplitKey:   splitAfterKey,
		UsesLeases: true,
	},
	{Name: "monotonic", About: "counters that never decrease: all clients see the same order", New: newMonotonic},
}

// Named returns the workload with a name.
func Named(name string) (linearizability.Kind, bool) {
	for _, k := range kinds {
		if k.Name == name {
			return k, true
		}
	}
	return linearizability.Kind{}, false
}

// splitAtKey allows a split at any key.
func splitAtKey(key []byte) []byte { return key }

// splitAfterKey splits directly after key, which separates key from the rest of its group. A split at the first key of
// a group would leave the whole group in one range.
func splitAfterKey(key []byte) []byte { return append(bytes.Clone(key), 0) }

// splitAtGroup allows a split only before a group: the keys that are equal up to the last slash.
func splitAtGroup(key []byte) []byte { return key[:bytes.LastIndexByte(key, '/')+1] }
