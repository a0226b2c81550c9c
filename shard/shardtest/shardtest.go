// Package shardtest checks that a database keeps the contract of shard.Storage or shard.Raft.
//
//	func TestStorage(t *testing.T) {
//		shardtest.Run(t, func(dir string, l net.Listener) (shardtest.Database, error) { return mydb.Open(dir, l) })
//	}
//
// The test takes the role of Cairn, and starts no node. It calls four instances of the database in fixed orders that
// are rare in production, such as a failover with unacknowledged writes, or a lost disk. The instances replicate with
// each other over the loopback interface.
//
// It cannot find a missing sync, or a race inside the database. Later versions may add checks.
//
// # A database whose leaders Cairn elects
//
// [Run] covers groups in which a majority or the leader alone acknowledges writes. A [shard.Describer] gets only the
// checks for the acknowledgements that it declares. If the database declares the capability [shard.InSync], Run also
// covers groups with witnesses. If it implements [shard.Splitter], it covers splits and merges, with values of up to
// 512 KiB. If it implements [shard.Stamper], it covers copies that return from a backup. It also covers [shard.Keeper]
// and [shard.Salvager].
//
// # A database with its own Raft
//
// [RunRaft] takes a [shard.Raft] through bootstraps, moves, restarts, new addresses and recoveries. It makes changes
// that must not succeed, and lets the members of a former cluster return. It also covers [shard.Keeper]. A failure
// names what happened, the rule that was broken, and the status of each member.
//
//	func TestRaft(t *testing.T) {
//		shardtest.RunRaft(t, func(dir string, l net.Listener) (shardtest.RaftDatabase, error) {
//			return mydb.Open(dir, l)
//		})
//	}
//
// The checks tolerate an election at any time, and wait up to 30 seconds for each step. They do not damage a member's
// files, so they cover neither RaftStatus.Lost nor the conditions.
//
// # A database in another language
//
// [RunAgent] makes the checks of Run or RunRaft through the agent protocol.
package shardtest

import (
	"context"
	"net"
	"slices"
	"testing"

	"github.com/cairndb/cairn/shard"
)

// Database is one node of the database under test. Put and Get must run the same code as a client's request to this
// node. They must not forward the request to another node, and must return when ctx ends. In a partitioned group,
// they get the key itself instead of its routing key, and may find the local copy by that key.
type Database interface {
	shard.Storage
	// Put returns nil if the write is acknowledged.
	Put(ctx context.Context, id shard.ID, key, value string) error
	// Get returns "" for a key that does not exist, and an error if the copy does not serve.
	Get(ctx context.Context, id shard.ID, key string) (string, error)
	// Close stops the node and closes its connections, so that its directory can be opened again.
	Close() error
}

// Run runs each check as a subtest. open starts a node that keeps its data in dir, and accepts the connections of other
// nodes from l.
func Run(t *testing.T, open func(dir string, l net.Listener) (Database, error)) {
	run(t, true /* metered */, open)
}

// RunAt is like Run, for a database that listens at an address itself, such as a server in another process. It skips
// the checks of splits and merges, which count the bytes that pass through the listener.
func RunAt(t *testing.T, open func(dir, address string) (Database, error)) {
	run(t, false /* metered */, func(dir string, l net.Listener) (Database, error) { return open(dir, release(l)) })
}

// release closes a listener, and returns its address.
func release(l net.Listener) string {
	_ = l.Close() // if that fails, so does the database's own attempt to listen
	return l.Addr().String()
}

// newGroupWith returns a group, or skips the test if the database has declared that it does not support acks.
func newGroupWith(t *testing.T, acks shard.Acks, open func(string, net.Listener) (Database, error)) *group {
	g := newGroup(t, open)
	if describer, ok := g.a.Database.(shard.Describer); ok && describer.Describe().Name != "" {
		declared := describer.Describe().Acks
		if !slices.Contains(declared, acks) && (len(declared) > 0 || acks != shard.AcksMajority) {
			t.Skip("the database does not declare this way to acknowledge writes")
		}
	}
	return g
}

// run implements Run. metered reports that the database's connections pass through the listener.
func run(t *testing.T, metered bool, open func(string, net.Listener) (Database, error)) {
	for _, check := range checks {
		t.Run(check.name, func(t *testing.T) { check.run(newGroupWith(t, shard.AcksMajority, open)) })
	}
	for _, check := range asyncChecks {
		t.Run(check.name, func(t *testing.T) { check.run(newGroupWith(t, shard.AcksAsync, open)) })
	}
	for _, check := range inSyncChecks {
		t.Run(check.name, func(t *testing.T) {
			g := newGroupWith(t, shard.AcksMajority, open)
			if !shard.Supports(g.a.Database, shard.InSync) {
				t.Skip("the database does not declare the capability shard.InSync")
			}
			check.run(g)
		})
	}
	for _, check := range stampChecks {
		t.Run(check.name, func(t *testing.T) {
			g := newGroupWith(t, shard.AcksMajority, open)
			if !g.hasStamps(g.a) {
				t.Skip("the database does not implement shard.Stamper")
			}
			check.run(g)
		})
	}
	for _, check := range keepChecks {
		t.Run(check.name, func(t *testing.T) {
			g := newGroupWith(t, shard.AcksMajority, open)
			if !g.canKeep(g.a) {
				t.Skip("the database does not implement shard.Keeper")
			}
			check.run(g)
		})
	}
	runPartitioned := func(p shard.Partition, checks []check) {
		for _, check := range checks {
			t.Run(check.name, func(t *testing.T) {
				g := newGroupWith(t, shard.AcksMajority, open)
				if _, ok := g.a.Database.(shard.Splitter); !ok {
					t.Skip("the database does not implement shard.Splitter")
				}
				if !metered {
					t.Skip("the checks of splits need the database's listener")
				}
				g.partitionBy(p)
				check.run(g)
			})
		}
	}
	runPartitioned(shard.ByKey, splitChecks)
	runPartitioned(shard.ByKey, salvageChecks)
	runPartitioned(shard.ByHash, hashChecks)
}
