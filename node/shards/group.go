package shards

import (
	"context"
	"fmt"
	"math"
	"net"
	"slices"

	"golang.org/x/sync/semaphore"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/shards/agentclient"
	"github.com/cairndb/cairn/shard"
)

// Group is a shard group for which this node has storage.
type Group struct {
	Name     string
	Endpoint string // where the database's clients and its other nodes reach it
	Storage  shard.Storage
	Raft     shard.Raft
	// Socket is the Unix socket of another process with the storage (agent.Serve). Only one of Storage, Raft and Socket
	// is set.
	Socket string
	// Document is the configuration document for a storage that is shard.Configurable. Default: Name.
	Document string
	// Shards is the number of shards of a dataless group, which the node creates if necessary. Without Storage and
	// Socket, the owner is a separate process, which calls Own.
	Shards int
	// Partition is that of the group that Shards describes.
	Partition shard.Partition
}

// localGroup is a Group together with what its copies on this node share. Its fields do not change after New.
type localGroup struct {
	Group
	agent   *agentclient.Client // the same as Storage if that is in another process, and otherwise nil
	members *raftStorage
	monitor statusReader
	vitals  *vitalsReader

	peers     peerStorages
	port      ownPort
	leadCalls leadCalls
	unhealthy unhealthyCopies

	backupSlots, listingSlots *semaphore.Weighted // limit the concurrent calls of shard.Archiver
}

// database returns the value that may implement the optional interfaces of package shard.
func (g *localGroup) database() any {
	if g.Raft != nil {
		return g.Raft
	}
	return g.Storage
}

// raft returns the storage if it is known to elect its own leaders, and otherwise nil. g may be nil.
func (g *localGroup) raft() shard.Raft {
	switch {
	case g == nil:
		return nil
	case g.agent != nil:
		return g.agent.Raft()
	}
	return g.Raft
}

// requireRaft is like raft, but returns the reason instead of nil.
func (g *localGroup) requireRaft() (shard.Raft, error) {
	switch raft := g.raft(); {
	case raft != nil:
		return raft, nil
	case g == nil:
		return nil, errNoStorage
	case g.isDetached():
		return nil, agentclient.ErrDetached
	}
	return nil, errNotRaft
}

// status returns the state of the given copies, or of all, for both kinds of storage.
func (g *localGroup) status(ctx context.Context, ids ...shard.ID) ([]shard.Status, error) {
	if g.raft() != nil {
		return g.members.status(ctx, ids...)
	}
	return g.Storage.Status(ctx, ids...)
}

// isDetached reports whether the storage is an agent that is not attached.
func (g *localGroup) isDetached() bool { return g.agent != nil && !g.agent.Attached() }

// keeper returns the storage if it is a shard.Keeper, and otherwise errNoKeeper or agentclient.ErrDetached.
func (g *localGroup) keeper() (shard.Keeper, error) {
	storage, ok := g.database().(shard.Keeper)
	switch a := g.agent; {
	case a != nil && !a.Attached():
		return nil, agentclient.ErrDetached
	case !ok || a != nil && a.LacksFeature(agentwire.FeatureKeep):
		return nil, errNoKeeper
	}
	return storage, nil
}

// salvager returns the storage if it is known to be a shard.Salvager, and otherwise nil.
func (g *localGroup) salvager() shard.Salvager {
	if g.agent != nil && !g.agent.Supports(agentwire.FeatureSalvage) {
		return nil
	}
	storage, _ := g.Storage.(shard.Salvager)
	return storage
}

// storageWith returns the storage of a group as an optional interface, which an agent offers as a feature. It returns
// nil if there is no such storage.
func storageWith[T any](groups []*localGroup, name, feature string) (storage T, _ error) {
	for _, g := range groups {
		switch {
		case g.Name != name:
		case g.agent != nil && !g.agent.Attached():
			return storage, agentclient.ErrDetached
		case g.agent == nil || !g.agent.LacksFeature(feature):
			storage, _ = g.database().(T)
		}
	}
	return storage, nil
}

// statusReader reads the status of copies from their storage, and passes it to those copies. monitor implements it.
type statusReader interface {
	// read reads the status now. The caller must not hold the mu of a copy.
	read(ctx context.Context, ids ...shard.ID) ([]shard.Status, error)
	// notify requests a read in the background.
	notify(shard.ID)
}

// CheckGroups returns the errors of a configuration.
func CheckGroups(groups []Group) (errs []error) {
	for i := range groups {
		g := &groups[i]
		if _, _, err := net.SplitHostPort(g.Endpoint); err != nil {
			errs = append(errs,
				fmt.Errorf("shard group %q: endpoint %q: %w: want the HOST:PORT at which others reach the database",
					g.Name, g.Endpoint, err))
		}
		if g.Shards < 0 || g.Shards > math.MaxInt32 {
			errs = append(errs, fmt.Errorf("shard group %q: invalid number of shards: %d", g.Name, g.Shards))
		}
		if g.Shards > 0 && (g.Raft != nil || g.Storage != nil) && !shard.Supports(g.Storage, shard.Dataless) {
			errs = append(errs, fmt.Errorf("shard group %q: only a shard.Owner can name its number of shards: "+
				"create a group with data with cairn shard-group create", g.Name))
		}
		if g.Partition != shard.Modulo && g.Shards == 0 {
			errs = append(errs, fmt.Errorf("shard group %q: a partition needs the initial number of shards", g.Name))
		}
		if g.Storage != nil && g.Raft != nil {
			errs = append(errs, fmt.Errorf("shard group %q: want either a Storage or a Raft", g.Name))
		}
		isEmbedded := g.Storage != nil || g.Raft != nil
		if isEmbedded && g.Socket != "" || !isEmbedded && g.Socket == "" && g.Shards == 0 {
			errs = append(errs,
				fmt.Errorf("shard group %q: want either the storage of this process, or the socket of another one",
					g.Name))
		}
		if g.Name == "" || slices.ContainsFunc(groups[:i], func(o Group) bool { return o.Name == g.Name }) {
			errs = append(errs, fmt.Errorf("shard group %q: want a name that no other group of this node has", g.Name))
		}
	}
	return errs
}

// IsDataless reports whether the group's shards have owners, but no data.
func (g *Group) IsDataless() bool { return g.Shards > 0 || shard.Supports(g.Storage, shard.Dataless) }

// CheckSettings returns an error if the group in the cluster is not the one that this process expects. A process that
// assumes another number of shards would assign work to them differently, so some work would have two owners.
func (g *Group) CheckSettings(mode desc.Mode, shards uint32, partition metapb.ShardPartition) error {
	switch {
	case g.IsDataless() && mode != desc.ModeDataless:
		return fmt.Errorf("%s exists and has data, but this process stores none: choose another name for the group",
			g.Name)
	case g.Shards > 0 && g.Partition != shard.Partition(partition):
		return fmt.Errorf("shard group %s has another partition than this process expects: use the same one "+
			"everywhere (see cairn shard-group show), or choose another name for the group", g.Name)
	case g.Shards > 0 && g.Partition == shard.Modulo && uint32(g.Shards) != shards:
		return fmt.Errorf("shard group %s has %d shards, but this process expects %d: use the same number everywhere, "+
			"or choose another name for the group", g.Name, shards, g.Shards)
	}
	return nil
}
