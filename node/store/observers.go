package store

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/watchhub"
	"github.com/cairndb/cairn/raftgroup"
)

// Observers are notified of what happens in a store. The store's loops and appliers call them, so they must return at
// once and never wait for the store. Calls for one range are in order.
type Observers struct {
	Replicas   []ReplicaObserver
	Applies    []ApplyObserver
	Events     EventObserver
	Gossip     GossipObserver
	Hibernated HibernationObserver
	Support    SupportObserver
	Silence    SilenceObserver
	Transfers  TransferObserver
}

// TransferObserver is notified by Store.Transfer. Proposals that it enqueues enter the log before the transfer starts.
type TransferObserver interface {
	BeforeTransfer(base.RangeID)
}

// SilenceObserver is notified when a peer falls silent or returns (see Store.SilenceOf).
type SilenceObserver interface {
	OnSilenceChanged()
}

// SupportObserver is notified when a peer that was silent supports this node again, and when a leader regains its
// lease.
type SupportObserver interface {
	OnSupportGained()
}

// ReplicaObserver learns when the role, term, leader or descriptor of a local replica changes.
type ReplicaObserver interface {
	OnReplicaChanged(raftgroup.StateChange)
}

// ApplyObserver is notified of applied commands after they have become visible to readers, and before their proposers
// get the responses.
type ApplyObserver interface {
	OnApplied(Applied)
}

// Applied is what a pass applied in one range.
type Applied struct {
	Range       base.RangeID
	Leases      []apply.LeaseChange // client leases
	LeasesMoved bool                // the range's client leases have changed in ways that Leases does not list
	Index       []apply.IndexChange // entries of the range index
}

// EventObserver receives the watch events of subscribed ranges (see Subscribe), after the writes have become visible to
// readers, and before their proposers get the responses.
type EventObserver interface {
	OnEvents(watchhub.Applied)
	// OnReplicaRemoved is called when the local replica of a subscribed range is removed.
	OnReplicaRemoved(base.RangeID)
}

// GossipObserver receives the gossip that peers send in support frames.
type GossipObserver interface {
	OnGossip(from base.NodeID, g *kvpb.Gossip) error
}

// HibernationObserver learns when a replica hibernates.
type HibernationObserver interface {
	OnHibernated(*metapb.RangeDescriptor)
}

// Observe sets the observers. It is called before Start.
func (s *Store) Observe(o Observers) { s.observers = o }

func (s *Store) notifyReplica(c raftgroup.StateChange) {
	for _, o := range s.observers.Replicas {
		o.OnReplicaChanged(c)
	}
}

func (s *Store) notifyApplied(a Applied) {
	for _, o := range s.observers.Applies {
		o.OnApplied(a)
	}
}

func (s *Store) notifyEvents(a watchhub.Applied) {
	if o := s.observers.Events; o != nil {
		o.OnEvents(a)
	}
}

func (s *Store) notifyRemoved(id base.RangeID) {
	if o := s.observers.Events; o != nil {
		o.OnReplicaRemoved(id)
	}
}

func (s *Store) notifySupportGained() {
	if s.observers.Support != nil {
		s.observers.Support.OnSupportGained()
	}
}

func (s *Store) notifySilence() {
	if o := s.observers.Silence; o != nil {
		o.OnSilenceChanged()
	}
}
