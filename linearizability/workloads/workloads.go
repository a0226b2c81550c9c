// Package workloads generates the requests of clients. Each workload has a file, and a line in Kinds.
//
// To add one, write a type that implements linearizability.Workload. All its keys must start with the given prefix.
// Every written value must be unique, so that a read identifies the write that it has seen. All random numbers must
// come from the source passed to Next. Replace keys by new ones before they have so many operations that a checker
// becomes slow. Checkers must return checkers.All(prefix), a porcupine check if possible, and checks of the properties
// that only this workload has.
package workloads

import (
	"bytes"
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/linearizability"
)

// Kinds returns all workloads.
func Kinds() []linearizability.Kind {
	return []linearizability.Kind{
		{
			Name:  "register",
			About: "put, get, delete and compare-and-set on few keys: each key is linearizable",
			New:   newRegister,
		},
		{
			Name:     "spread",
			About:    "register in a keyspace with many ranges: each key is linearizable",
			New:      newSpread,
			SplitKey: splitAtKey,
		},
		{
			Name:     "spread-append",
			About:    "append in a keyspace with many ranges, with several groups at once",
			New:      newSpreadAppend,
			SplitKey: splitAtGroup,
		},
		{
			Name:     "spread-bank",
			About:    "bank in a keyspace with many ranges, with several banks at once",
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
			Name:            "placement",
			About:           "finds ranges by the index and by redirects: the listed nodes serve, and generations never decrease",
			New:             newPlacement,
			ObservesCluster: true,
		},
		{
			Name:            "liveness",
			About:           "reads node records and sends requests to unhealthy nodes: epochs never decrease, and fenced nodes do not serve",
			New:             newLiveness,
			ObservesCluster: true,
		},
		{
			Name:        "watch",
			About:       "watches keys, groups and the whole keyspace, from past, current and future revisions, while others write: all guarantees of a watch",
			New:         newWatch,
			UsesWatches: true,
		},
		{
			Name:        "spread-watch",
			About:       "watch in a keyspace with many ranges",
			New:         newSpreadWatch,
			SplitKey:    splitAtGroup,
			UsesWatches: true,
		},
		{
			Name:       "lock",
			About:      "sessions compete for locks and write with fencing tokens: no lease ends early, and tokens never decrease",
			New:        newLock,
			UsesLeases: true,
		},
		{
			Name:       "spread-lock",
			About:      "lock in a keyspace with many ranges: leases, locks and registers may be in different ranges",
			New:        newSpreadLock,
			SplitKey:   splitAtGroup,
			UsesLeases: true,
		},
		{
			Name:          "cross-append",
			About:         "append with the lists of a transaction in several ranges",
			New:           newCrossAppend,
			SplitKey:      splitAfterKey,
			CrossesRanges: true,
		},
		{
			Name:          "cross-bank",
			About:         "bank with its accounts in several ranges",
			New:           newCrossBank,
			SplitKey:      splitAfterKey,
			CrossesRanges: true,
		},
		{
			Name:          "cross-snapshot",
			About:         "snapshot with transactions over ranges between the requests for single keys",
			New:           newCrossSnapshot,
			SplitKey:      splitAfterKey,
			CrossesRanges: true,
		},
		{
			Name:          "cross-watch",
			About:         "watch with transactions and deletions over ranges: each arrives whole",
			New:           newCrossWatch,
			SplitKey:      splitAfterKey,
			CrossesRanges: true,
			UsesWatches:   true,
		},
		{
			Name:          "cross-lock",
			About:         "lock with the queue of a lock in several ranges",
			New:           newCrossLock,
			SplitKey:      splitAfterKey,
			CrossesRanges: true,
			UsesLeases:    true,
		},
		{Name: "monotonic", About: "counters that never decrease: all clients see the same order", New: newMonotonic},
	}
}

// Named returns the workload with a name.
func Named(name string) (linearizability.Kind, bool) {
	for _, k := range Kinds() {
		if k.Name == name {
			return k, true
		}
	}
	return linearizability.Kind{}, false
}

// splitAtKey allows a split at any key.
func splitAtKey(key []byte) []byte { return key }

// splitAfterKey separates a key from the next one, even if it is the first of its requests.
func splitAfterKey(key []byte) []byte { return append(bytes.Clone(key), 0) }

// splitAtGroup allows a split only before a group: the keys that are equal up to the last slash.
func splitAtGroup(key []byte) []byte { return key[:bytes.LastIndexByte(key, '/')+1] }

// values generates unique values that include the client.
type values struct{ n int }

func (v *values) next(client int) []byte {
	v.n++
	return fmt.Appendf(nil, "c%d-%d", client, v.n)
}

// rotation replaces the keys by a new generation after a number of operations.
type rotation struct {
	prefix                string
	opsPerGeneration, ops int
}

// generation returns the prefix of the current generation, and counts one operation.
func (r *rotation) generation() string {
	r.ops++
	return fmt.Sprintf("%s%d", r.prefix, r.ops/r.opsPerGeneration)
}

func get(key string) *pb.RangeRequest { return &pb.RangeRequest{Key: []byte(key)} }

// all returns a request for every key with a prefix.
func all(prefix string) *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte(prefix), RangeEnd: end(prefix)}
}

// end returns the end of the span of keys with a prefix, whose last byte must not be 0xff.
func end(prefix string) []byte {
	e := []byte(prefix)
	e[len(e)-1]++
	return e
}

func put(key string, value []byte) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: value}}}
}

func del(key string) *pb.RequestOp {
	return &pb.RequestOp{
		Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(key)}},
	}
}

func read(r *pb.RangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
}

// unchanged returns a comparison that succeeds if a key still has a mod revision; 0 means that the key must not exist.
func unchanged(key string, mod int64) *pb.Compare {
	return &pb.Compare{
		Key:         []byte(key),
		Target:      pb.Compare_MOD,
		Result:      pb.Compare_EQUAL,
		TargetUnion: &pb.Compare_ModRevision{ModRevision: mod},
	}
}

// noSetup is embedded by workloads without a setup.
type noSetup struct{}

// Setup implements linearizability.Workload.
func (noSetup) Setup() []proto.Message { return nil }
