package raftprobe

import (
	"fmt"
	"os"
	"path/filepath"

	"github.com/cairndb/cairn/shard"
)

// Ledger is a directory that all nodes share, and that no fault deletes. It has an empty file for each fact that a
// single node cannot know or may forget. With these facts, the database asserts that Cairn never starts a member again
// that has lost its data, and deletes a member only after its removal has committed or its cluster has ended.
type Ledger string

// EndCluster permits the deletion of all members of a shard's cluster. Call it before you drop the group.
func (l Ledger) EndCluster(id shard.ID, cluster uint64) error {
	return l.record("ended", shard.Identity{Shard: id, Cluster: cluster})
}

// EndAllClusters permits the deletion of all members from now on, also of those that start later. Call it before a
// request that may drop the group at an unknown time.
func (l Ledger) EndAllClusters() error { return l.record("dropped", shard.Identity{}) }

// recordStart records that a member has a log. A member that founds a cluster by a recovery ends all earlier ones.
func (l Ledger) recordStart(id shard.Identity, mode shard.StartMode) error {
	if l.hasStarted(id) {
		return nil
	}
	if mode == shard.Recover {
		if err := l.endOtherClusters(id); err != nil {
			return err
		}
	}
	return l.record("started", id)
}

func (l Ledger) endOtherClusters(id shard.Identity) error {
	files, err := os.ReadDir(string(l))
	for _, f := range files {
		var other shard.Identity
		_, otherKind := fmt.Sscanf(f.Name(), "started-%d-%d-%d", &other.Shard, &other.Cluster, &other.Member)
		if err == nil && otherKind == nil && other.Shard == id.Shard && other.Cluster != id.Cluster {
			err = l.EndCluster(other.Shard, other.Cluster)
		}
	}
	return err
}

func (l Ledger) recordRemoval(id shard.Identity) error { return l.record("removed", id) }

func (l Ledger) hasStarted(id shard.Identity) bool { return l.has("started", id) }

func (l Ledger) mayDelete(id shard.Identity) bool {
	cluster := shard.Identity{Shard: id.Shard, Cluster: id.Cluster}
	return l.has("removed", id) || l.has("ended", cluster) || l.has("dropped", shard.Identity{})
}

func (l Ledger) record(fact string, id shard.Identity) error {
	if err := writeSynced(l.path(fact, id), nil); err != nil {
		return err
	}
	return syncDir(string(l))
}

func (l Ledger) has(fact string, id shard.Identity) bool {
	_, err := os.Stat(l.path(fact, id))
	return err == nil
}

func (l Ledger) path(fact string, id shard.Identity) string {
	return filepath.Join(string(l), fmt.Sprintf("%s-%d-%d-%d", fact, id.Shard, id.Cluster, id.Member))
}
