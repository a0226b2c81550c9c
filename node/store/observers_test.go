package store

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/raftgroup"
)

// onReplicaChanged and onHibernated adapt functions to the observer interfaces.

type onReplicaChanged func(raftgroup.StateChange)

func (f onReplicaChanged) OnReplicaChanged(c raftgroup.StateChange) { f(c) }

type onHibernated func(*metapb.RangeDescriptor)

func (f onHibernated) OnHibernated(d *metapb.RangeDescriptor) { f(d) }
