package maintenance

import (
	"context"
	"errors"
	"fmt"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
)

// ErrStoreTooOld reports a store that has not reached the cluster version base.VersionOldestStore.
var ErrStoreTooOld = errors.New("the store has not reached cluster version " + base.VersionOldestStore.String())

// CheckStoreVersion returns ErrStoreTooOld if this release does not support the cluster version of a store. The caller
// must not write to the store before this check, so that an earlier release can still run on it.
func CheckStoreVersion(eng engine.Engine) error {
	id, err := store.ReadIdentity(eng)
	recorded := base.ClusterVersion(id.GetClusterVersion())
	if err != nil || id.GetClusterVersion() == "" || !recorded.Less(base.VersionOldestStore) {
		return err // a store has no version until its node first runs as a member
	}
	// A node records the version that it learns from its heartbeats, so a replica of `sys` may know a later version.
	inSys, err := readVersionInSys(eng, id)
	if err != nil || !inSys.Less(base.VersionOldestStore) {
		return err
	}
	return fmt.Errorf("%w, and its data was left unchanged: run release %s on all nodes, then cairn upgrade finalize",
		ErrStoreTooOld, base.VersionOldestStore)
}

// readVersionInSys returns the cluster version in a store's replica of `sys`, or the zero Version if it has none.
func readVersionInSys(eng engine.Engine, id *metapb.StoreIdentity) (base.Version, error) {
	tails, err := store.ReadTails(eng)
	if err != nil {
		return base.Version{}, err
	}
	defer tails.Close()
	local, err := NewLocalReader(eng, tails, id.ClusterCreatedUnixMicros)
	if err != nil || len(local.Replicas(base.KeyspaceSys)) == 0 {
		return base.Version{}, err
	}
	return sysrecords.ClusterVersion(context.Background(), local) // a LocalReader never waits
}
