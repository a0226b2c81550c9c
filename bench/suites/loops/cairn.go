package loops

import (
	"context"
	"errors"
	"fmt"
	"log"
	"path/filepath"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
)

// cairnNodes is the library of Cairn's stores. The IDs of a node and of its replicas are the node's index plus 1.
type cairnNodes struct {
	network *network
	engines []engine.Engine
	stores  []*store.Store
	leaders []atomic.Int64 // for each group, the index of the node that gets the proposals
}

func rangeOf(group int) base.RangeID { return base.RangeID(base.FirstFreeID + group) }

func (n *cairnNodes) start(dir string, groups int) error {
	n.network = newNetwork()
	n.leaders = make([]atomic.Int64, groups)
	for group := range groups {
		n.leaders[group].Store(int64(preferredLeader(group)))
	}
	for i := range nodeCount {
		if err := n.openStore(base.NodeID(i+1), filepath.Join(dir, fmt.Sprint(i+1)), groups); err != nil {
			return err
		}
	}
	for i, s := range n.stores {
		if err := s.Start(endpoint{n.network, base.NodeID(i + 1)}); err != nil {
			return err
		}
	}
	n.network.start(n.stores) // only now, because a store cannot handle frames before it has started
	return nil
}

func (n *cairnNodes) openStore(id base.NodeID, dir string, groups int) error {
	db, err := engine.OpenPebble(engine.PebbleConfig{Dir: dir})
	if err != nil {
		return err
	}
	n.engines = append(n.engines, db)
	_, lineage, err := store.OpenIdentity(db)
	if err != nil {
		return err
	}
	batch := db.NewBatch()
	for group := range groups {
		if err := store.WriteReplica(batch, descriptor(group), base.ReplicaID(id)); err != nil {
			return errors.Join(err, batch.Close())
		}
	}
	awaitSync, err := batch.CommitSync()
	if err != nil {
		return errors.Join(err, batch.Close())
	}
	if err := awaitSync(); err != nil {
		return err
	}
	s, err := store.New(store.Config{
		Engine:      db,
		Node:        id,
		Incarnation: base.Incarnation(lineage.Count),
		Seed:        uint64(id),
		OnFatal:     func(err error) { log.Fatalf("node %d: %v", id, err) },
	})
	if err == nil {
		n.stores = append(n.stores, s)
	}
	return err
}

func descriptor(group int) *metapb.RangeDescriptor {
	id := uint64(rangeOf(group))
	desc := &metapb.RangeDescriptor{RangeId: id, KeyspaceId: id, Generation: 1, NextReplicaId: nodeCount + 1}
	for i := range uint64(nodeCount) {
		voter := &metapb.Replica{ReplicaId: i + 1, NodeId: i + 1, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}
		desc.Replicas = append(desc.Replicas, voter)
	}
	return desc
}

func (n *cairnNodes) moveLeader(group int) bool {
	for i, s := range n.stores {
		if state, ok := s.State(rangeOf(group)); ok && state.Role == raftgroup.Leader {
			if i == preferredLeader(group) {
				return true
			}
			s.Transfer(rangeOf(group), base.ReplicaID(preferredLeader(group)+1))
		}
	}
	return false
}

// propose sends an empty transaction, which carries the entry in a field that the state machine ignores. If the leader
// has changed, it retries at the new leader, because dragonboat forwards such proposals.
func (n *cairnNodes) propose(_ context.Context, group int, entry []byte) error {
	const unusedField = 1 << 20
	data, err := proto.Marshal(&kvpb.Command{NowMicros: time.Now().UnixMicro(), Body: &kvpb.Command_Txn{}})
	if err != nil {
		return err
	}
	data = protowire.AppendBytes(protowire.AppendTag(data, unusedField, protowire.BytesType), entry)
	proposal, deadline := raftgroup.Proposal{Range: rangeOf(group), Data: data}, store.Now().Add(load.Timeout)
	result := make(chan error, 1)
	for range route.MaxImmediateRetries {
		leader := n.stores[n.leaders[group].Load()]
		leader.Enqueue(proposal, deadline, func(_ proto.Message, err error) { result <- err })
		err = <-result
		notLeader, ok := errors.AsType[*base.NotLeader](err)
		if !ok || notLeader.HintNode == 0 {
			break
		}
		n.leaders[group].Store(int64(notLeader.HintNode - 1))
	}
	return err
}

func (n *cairnNodes) close() (err error) {
	for _, s := range n.stores {
		s.Stop()
	}
	n.network.stop()
	for _, db := range n.engines {
		err = errors.Join(err, db.Close())
	}
	return err
}
