// Package statetable tests an agent in each combination of a state of one copy and an event, on real servers.
//
// Most faults of an agent appear where two features meet: a volume is mounted late after a recovery, or the primary
// dies while a standby catches up from the archive. Hand-written tests miss most such pairs, so a [Table] runs them
// all. Each cell is a subtest STATE/EVENT with a cluster of three copies:
//
//  1. The cell writes a row, takes any snapshot that the event needs, and writes another row.
//  2. It brings one copy into the state, and holds it there. The agent's state file must confirm that.
//  3. The event happens, and the copy is released.
//  4. The cell starts what is down, and does what the documentation tells an operator to do after this event.
//
// The events are these, where VOLUME is the node's store or one of [Table.Volumes]:
//
//	kill-primary      the primary's machine dies, and stays down while the others can do without it
//	hand-over         the primary hands over: first to the held copy, which Cairn may refuse, and then to another
//	recover           the other copies reboot without their data, which returns after cairn shard recover
//	restart-agent     the agent of the held copy is killed
//	replace-VOLUME    the machine reboots with an empty volume
//	late-VOLUME       it reboots without the volume, which returns after the agent has looked for it
//	roll-back-VOLUME  it reboots with the snapshot of the volume
//
// A cell passes if all copies catch up, the held copy can become the primary, and that primary serves each acknowledged
// row. A row that an asynchronous failover or a recovery may discard must at least be kept, by the laws of package rig.
package statetable

import (
	"context"
	"slices"
	"testing"

	"github.com/cairndb/cairn/internal/rig"
)

// Table lists the states and the volumes of one agent. D is the type with which its tests operate a cluster.
type Table[D Database] struct {
	// New returns a cluster of three machines that have not started. It calls t.Parallel.
	New func(t *testing.T) (*rig.Cluster, D)
	// Shard is the name of the only shard, and StateFile is the path of a copy's durable state below its machine.
	Shard, StateFile string
	// Volumes are those of the database and its agent. The first one has the data.
	Volumes []Volume
	States  []State[D]
}

// Database operates the servers of one cluster.
type Database interface {
	// Add adds a machine that has not started.
	Add() *rig.Machine
	// Start starts the node of a machine, which starts the agent.
	Start(*rig.Machine)
	// Create creates the group with further arguments, and prepares it for Write.
	Create(args ...string)
	// Write adds a row on the primary, and returns nil once another copy has it too. It may be repeated.
	Write(ctx context.Context, primary *rig.Machine, row string) error
	// Rows returns the rows of a primary.
	Rows(ctx context.Context, primary *rig.Machine) ([]string, error)
}

// State is a state in which a copy can be held.
type State[D Database] struct {
	Name string
	// Configure changes the machines before they start. It may be nil.
	Configure func(db D)
	// Volumes are those that the machines have only in this state.
	Volumes []Volume
	// Create has further arguments of cairn shard-group create.
	Create []string
	// From is the role of the held machine before Hold is called.
	From Role
	// Hold brings Cell.Held into the state. The copy must stay there until release is called, which may be nil.
	Hold func(c *Cell, db D) (release func())
	// Stored has the fields that the state file must have while the copy is held. A missing field is false.
	Stored map[string]any

	// Incomplete is set if the held copy could not lead, not even after a recovery.
	Incomplete bool
	// Lost is set if the copy does not count in an election, so that the shard cannot also lose its primary.
	Lost bool
	// Paused is set if the shard is paused, so that it starts no election.
	Paused bool
	// Leaderless is set if the shard has no quorum until the release. Only the events of volumes apply then.
	Leaderless bool
}

// Role is the part that a machine has in the shard.
type Role int

// The roles.
const (
	Standby Role = iota
	Primary
	Spare // a fourth machine, which has no copy
)

// Run runs each cell as a subtest.
func (table Table[D]) Run(t *testing.T) {
	for _, state := range table.States {
		volumes := slices.Concat(table.Volumes, state.Volumes, []Volume{nodeStore()})
		for _, e := range events(volumes) {
			if state.Leaderless && e.needsQuorum {
				continue
			}
			t.Run(state.Name+"/"+e.name, func(t *testing.T) {
				cluster, db := table.New(t)
				if state.Configure != nil {
					state.Configure(db)
				}
				c := &Cell{
					Cluster:   cluster,
					db:        db,
					shard:     table.Shard,
					stateFile: table.StateFile,
					volumes:   volumes,
					traits:    traits{state.Incomplete, state.Lost, state.Paused, state.Leaderless},
				}
				c.prepare(state.From, state.Create)
				c.takeSnapshot(e.rollsBack)
				c.hold(state.Hold(c, db), state.Stored)
				e.do(c)
				c.finish()
			})
		}
	}
}
