package store

import (
	"fmt"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/liveness"
)

// Disk is the part of a store that exists even before its node joins a cluster: the store's identity, and what it knows
// of other nodes. All writes are durable when the method returns, except for the address book. It is safe for
// concurrent use.
type Disk struct {
	engine.Engine
	Starts  *StartLog // records the process starts of other nodes
	lineage *metapb.Lineage

	mu       sync.RWMutex
	identity *metapb.StoreIdentity
}

// OpenDisk reads the identity of a store and records this process start. A new store gets an identity without a
// cluster.
func OpenDisk(eng engine.Engine) (*Disk, error) {
	id, l, err := OpenIdentity(eng)
	if err != nil {
		return nil, err
	}
	w, err := OpenStartLog(eng)
	if err != nil {
		return nil, err
	}
	return &Disk{Engine: eng, Starts: w, identity: id, lineage: l}, nil
}

// Lineage returns the history of process starts on this store, including the current start. Peers use it to detect a
// store that was restored from an old copy (meta/liveness). The result must not be modified.
func (d *Disk) Lineage() *metapb.Lineage { return d.lineage }

// Start returns the lineage's record of the current process start.
func (d *Disk) Start() *metapb.Start { return liveness.NewestStart(d.lineage) }

// Incarnation returns how often a process has started on this store, including this one.
func (d *Disk) Incarnation() base.Incarnation { return base.Incarnation(d.lineage.Count) }

// Identity returns the identity, which must not be modified. Its cluster id is 0 before the node has joined a cluster.
func (d *Disk) Identity() *metapb.StoreIdentity {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.identity
}

// Node returns the node's id, or 0 before it has joined a cluster.
func (d *Disk) Node() base.NodeID { return base.NodeID(d.Identity().NodeId) }

func (d *Disk) setIdentity(id *metapb.StoreIdentity) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.identity = id
}

// SetEpoch stores the node's epoch, which counts how often the cluster has declared the node failed.
func (d *Disk) SetEpoch(epoch uint64) error {
	return d.update(func(id *metapb.StoreIdentity) { id.Epoch = epoch })
}

// SetClusterVersion records the finalized version, unless the store has a later one. Older binaries refuse the store
// from then on.
func (d *Disk) SetClusterVersion(v base.Version) error {
	if !base.ClusterVersion(d.Identity().ClusterVersion).Less(v) {
		return nil
	}
	return d.update(func(id *metapb.StoreIdentity) { id.ClusterVersion, id.Format = v.String(), FormatVersion })
}

// CheckRelease returns an error if a binary is older than the finalized version that the store has recorded.
func (d *Disk) CheckRelease(release string) error {
	finalized := base.ClusterVersion(d.Identity().ClusterVersion)
	if v, err := base.ParseRelease(release); err == nil && v.Less(finalized) {
		return fmt.Errorf("%w (its cluster was finalized at version %s, and this binary is %s)",
			engine.ErrNewerFormat, finalized, release)
	}
	return nil
}

func (d *Disk) update(f func(*metapb.StoreIdentity)) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	id := proto.CloneOf(d.identity)
	f(id)
	if err := WriteIdentity(d.Engine, id); err != nil {
		return err
	}
	d.identity = id
	return nil
}

// Consent returns the candidate that this node has accepted as the founder of its cluster, or nil.
func (d *Disk) Consent() (*clusterpb.ConsentRequest, error) { return ReadConsent(d.Engine) }

// SetConsent replaces the consent.
func (d *Disk) SetConsent(c *clusterpb.ConsentRequest) error { return WriteConsent(d.Engine, c) }

// Found writes the identity and the first ranges of a new cluster whose only member is self.
func (d *Disk) Found(id *metapb.StoreIdentity, self *metapb.NodeRecord) error {
	if err := Bootstrap(d.Engine, id, self); err != nil {
		return err
	}
	d.setIdentity(id)
	return nil
}

// Adopt writes the identity and the address book that a member returned when it admitted this node.
func (d *Disk) Adopt(id *metapb.StoreIdentity, book *metapb.AddressBook) error {
	if err := Adopt(d.Engine, id, book); err != nil {
		return err
	}
	d.setIdentity(id)
	return nil
}
