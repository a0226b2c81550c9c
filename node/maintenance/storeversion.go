package maintenance

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
)

// ErrStoreTooOld reports a store that has not reached the cluster version base.VersionOldest.
var ErrStoreTooOld = errors.New("the store has not reached cluster version " + base.VersionOldest.String())

// CheckStoreFormat returns ErrStoreTooOld if this release must not even open the store in dir, which need not exist.
// It changes nothing, whereas opening a store for writing replaces some of its files.
func CheckStoreFormat(dir string) error {
	if !engine.LacksSegments(dir) { // log segments came with version 0.2
		return nil
	}
	eng, err := engine.OpenPebble(engine.PebbleConfig{Dir: dir, ReadOnly: true, OnFatal: func(error) {}})
	if err != nil {
		return err
	}
	defer eng.Close()
	if old, err := isTooOld(eng); err != nil || !old {
		return err
	}
	return tooOldError(base.ClusterVersion(""))
}

// CheckStoreVersion returns ErrStoreTooOld if an open store has recorded a cluster version that this release does not
// support. The caller must not write to the store before this check, so that an earlier release can still run on it.
func CheckStoreVersion(eng engine.Engine) error {
	id, err := store.ReadIdentity(eng)
	recorded := base.ClusterVersion(id.GetClusterVersion())
	if err != nil || id.GetClusterVersion() == "" || !recorded.Less(base.VersionOldest) {
		return err
	}
	// A node records the version that it learns from its heartbeats, so a replica of `sys` may know a later version.
	tails, err := store.ReadTails(eng)
	if err != nil {
		return err
	}
	defer tails.Close()
	local, err := NewLocalReader(eng, tails, id.ClusterCreatedUnixMicros)
	if err != nil {
		return err
	}
	if len(local.Replicas(base.KeyspaceSys)) > 0 {
		if old, err := hasOldRecords(local); err != nil || !old {
			return err
		}
	}
	return tooOldError(recorded)
}

func tooOldError(v base.Version) error {
	next := base.Version{Major: v.Major, Minor: v.Minor + 1}
	return fmt.Errorf("%w, and its data was left unchanged: run release %s on all nodes, then cairn upgrade finalize, "+
		"and continue one minor version at a time", ErrStoreTooOld, next)
}

// isTooOld reports whether a store without log segments is too old. Version 0.1 recorded no cluster version in the
// identity. But a store also lacks the version after a restore, and for a moment after its node has founded
// or joined a cluster.
func isTooOld(r engine.Reader) (bool, error) {
	id, err := store.ReadIdentity(r)
	if err != nil || id.GetClusterId() == 0 || id.ClusterVersion != "" {
		return false, err
	}
	local, err := NewLocalReader(r, nil /* tails */, id.ClusterCreatedUnixMicros)
	if err != nil {
		return false, err
	}
	if len(local.Replicas(base.KeyspaceSys)) > 0 {
		return hasOldRecords(local)
	}
	if len(local.Keyspaces()) > 0 {
		return true, nil // a newer node would normally have recorded the version before it got replicas
	}
	book, err := store.ReadAddressBook(r)
	return slices.ContainsFunc(book.Nodes, runsOldRelease), err
}

// hasOldRecords reports whether `sys` shows a cluster that is too old. A new cluster gets its version together with the
// record of its first node.
func hasOldRecords(local *LocalReader) (bool, error) {
	ctx := context.Background() // a LocalReader never waits
	version, err := sysrecords.ClusterVersion(ctx, local)
	if err != nil {
		return false, err
	}
	start, end := sysrecords.NodeSpan()
	nodes, err := sysrecords.List(ctx, local, start, end)
	return len(nodes) > 0 && version.Less(base.VersionOldest), err
}

func runsOldRelease(n *metapb.NodeRecord) bool {
	version, err := base.ParseRelease(n.Version)
	return err == nil && version.Less(base.VersionOldest) && n.State == metapb.NodeState_NODE_STATE_ACTIVE
}
