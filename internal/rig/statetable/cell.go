package statetable

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cairndb/cairn/internal/rig"
)

// Cell is the cluster of one combination of a state and an event.
type Cell struct {
	*rig.Cluster
	Held *rig.Machine // its copy is in the state

	db               Database
	shard, stateFile string
	volumes          []Volume
	traits

	release  func()         // does nothing after its first call
	remedy   func()         // what the operator must do once all other machines run; may be nil
	moveTo   []*rig.Machine // the placement that MoveToHeld has asked for
	rows     int            // the number of calls of Write
	rewound  bool           // see Rewound
	served   []string
	onlyHeld []string // the rows that no other copy has
}

// traits are the fields of State that change what an event may expect.
type traits struct{ incomplete, lost, paused, leaderless bool }

// Others returns the machines other than the held one.
func (c *Cell) Others() []*rig.Machine {
	return slices.DeleteFunc(slices.Clone(c.Machines), func(m *rig.Machine) bool { return m == c.Held })
}

// Start starts a machine.
func (c *Cell) Start(m *rig.Machine) { c.db.Start(m) }

// Write waits until a primary has acknowledged a new row, which the shard must then serve at the end.
func (c *Cell) Write() (row string) {
	c.Helper()
	c.rows++
	row = fmt.Sprint("table-row-", c.rows)
	c.await("a write", func(ctx context.Context) error {
		primary, err := c.findPrimary(ctx)
		if err != nil {
			return err
		}
		return c.db.Write(ctx, primary, row)
	})
	c.Acknowledged(row)
	c.served = append(c.served, row)
	return row
}

// OnlyHeld declares an acknowledged row that no other copy has, so that it is lost with the held machine's volumes. In
// any other case it must be served or kept.
func (c *Cell) OnlyHeld(row string) {
	c.Acknowledged(row)
	c.MaySetAside(row)
	c.onlyHeld = append(c.onlyHeld, row)
}

// KeptOn declares that the agent has set the rows of OnlyHeld aside on a volume, and has removed them from the copy.
func (c *Cell) KeptOn(volume string) {
	c.volumes = slices.Clone(c.volumes)
	for i := range c.volumes {
		c.volumes[i].HasRows = c.volumes[i].Name == volume
	}
}

// Rewound declares that the held copy has rewritten its log since the snapshots were taken. An image of a single
// volume then no longer fits the other volumes, so the copy may wait for a rebuild.
func (c *Cell) Rewound() { c.rewound = true }

// MaySetAside declares that the shard may continue without some rows, if it keeps them.
func (c *Cell) MaySetAside(rows ...string) {
	c.served = slices.DeleteFunc(c.served, func(row string) bool { return slices.Contains(rows, row) })
}

// Pause is the Hold of a paused shard.
func (c *Cell) Pause() (release func()) {
	c.Cairn("shard", "pause", c.shard)
	return func() { c.AwaitOutput("shard resume " + c.shard) }
}

// MoveToHeld starts to move the copy of a standby to the held machine, which is a spare.
func (c *Cell) MoveToHeld() {
	primary := c.Primary()
	stays := slices.DeleteFunc(c.Others(), func(m *rig.Machine) bool { return m == primary })[0]
	c.moveTo = []*rig.Machine{primary, stays, c.Held}
	c.move()
}

// move asks for the placement in moveTo. It names the nodes by their IDs, like transfer.
func (c *Cell) move() {
	c.await("the start of the move", func(ctx context.Context) error {
		var nodes []string
		for _, m := range c.moveTo {
			id, err := nodeID(ctx, m)
			if err != nil {
				return err
			}
			nodes = append(nodes, fmt.Sprint("n", id))
		}
		_, err := c.Try("shard", "move", c.shard, "--to", strings.Join(nodes, ","))
		return err
	})
}

// finishMove waits until the held machine has a voter. It asks again first, because Cairn gives up a move to a node
// that has failed.
func (c *Cell) finishMove() {
	c.move()
	c.AwaitWithin(refusalTTL+rig.Patience, "the end of the move", func() error {
		ctx, cancel := context.WithTimeout(c.Context(), requestTimeout)
		defer cancel()
		return c.checkVoter(ctx, c.Held)
	})
}

// LeaveLastCopy leaves the held standby as the only running copy, with rows that only the dead primary has too. The
// release starts the third machine, which lacks those rows, and lets it take part in an election without the primary.
func (c *Cell) LeaveLastCopy() (rows []string, release func()) {
	primary := c.Primary()
	stale := slices.DeleteFunc(c.Others(), func(m *rig.Machine) bool { return m == primary })[0]
	shared := len(c.served)
	c.writeFor(passingTime) // these rows may not have reached the third machine either
	stale.Kill()
	c.writeFor(stampAge)
	primary.Kill()
	return slices.Clone(c.served[shared:]), func() {
		epoch := c.storedEpoch(stale)
		c.Start(stale)
		// No election starts if the event has left the held machine without a node.
		_ = rig.Poll(c.Context(), electionTime, pollInterval, func() error { return c.checkFenced(stale, epoch) })
	}
}

// Supersede lets the shard continue, by cairn shard recover, without a row that only the held primary has. The held
// machine stays down.
func (c *Cell) Supersede() {
	stale, emptied, data := c.Others()[0], c.Others()[1], c.volumes[0]
	stale.Kill()
	c.OnlyHeld(c.Write())
	c.Held.Kill()
	emptied.Kill()
	data.unmount(c, emptied)
	c.Start(stale)
	c.Start(emptied)
	c.AwaitOutput("shard recover " + c.shard + " --accept-data-loss")
	c.served = nil // the laws still require that the rows are kept
	data.format(c, emptied)
	c.Write()
}

// EmptyData replaces the volume with the data of the held machine, which is down.
func (c *Cell) EmptyData() {
	c.volumes[0].unmount(c, c.Held)
	c.volumes[0].format(c, c.Held)
}

// prepare starts the cluster, and chooses the held machine.
func (c *Cell) prepare(from Role, create []string) {
	for _, m := range c.Machines {
		c.startEmpty(m)
	}
	c.AwaitOutput("policy set balance=off") // only the cell changes the primary
	c.db.Create(create...)
	primary := c.awaitHealth()
	c.Established()
	c.await("three voters of each range", c.checkOwnRanges)
	switch from {
	case Primary:
		c.Held = primary
	case Standby:
		c.Held = c.Machines[(slices.Index(c.Machines, primary)+1)%len(c.Machines)]
	case Spare:
		c.Held = c.db.Add()
		c.startEmpty(c.Held)
		c.awaitAgent(c.Held)
	}
	c.Write()
}

func (c *Cell) startEmpty(m *rig.Machine) {
	for _, v := range c.volumes {
		v.format(c, m)
	}
	c.Start(m)
}

// takeSnapshot copies a volume of the held machine, unless the volume is nil. The rows after it are missing from the
// snapshot.
func (c *Cell) takeSnapshot(v *Volume) {
	if v != nil {
		v.snapshot(c, c.Held)
		c.writeFor(stampAge)
	}
	c.Write()
}

// writeFor keeps the shard active, so that the stamps of its copies advance.
func (c *Cell) writeFor(d time.Duration) {
	for end := time.Now().Add(d); time.Now().Before(end); {
		c.Write()
		rig.Sleep(c.Context(), pollInterval)
	}
}

// hold waits until the state file of the held copy confirms the state.
func (c *Cell) hold(release func(), want map[string]any) {
	c.release = func() {}
	if release != nil {
		c.release = sync.OnceFunc(release)
	}
	c.await("the held state", func(context.Context) error { return c.checkStored(want) })
	if !c.leaderless {
		c.Write()
	}
	rig.Sleep(c.Context(), passingTime)
	if err := c.checkStored(want); err != nil {
		c.Fatal("the copy has only passed through the state:", err)
	}
}

// checkStored returns an error unless the state file of the held copy has some fields. A missing field is false.
func (c *Cell) checkStored(want map[string]any) error {
	var got map[string]any
	err := json.Unmarshal([]byte(c.Held.Read(c.stateFile)), &got)
	for field, value := range want {
		if fmt.Sprint(got[field]) != fmt.Sprint(value) && (got[field] != nil || value != false) {
			err = errors.Join(err, fmt.Errorf("the field %s is %v, want %v", field, got[field], value))
		}
	}
	return err
}

// finish ends the event, and requires that the held copy can serve all rows.
func (c *Cell) finish() {
	c.release()
	for _, m := range c.Others() {
		if !m.IsUp() {
			c.Start(m)
		}
	}
	if c.remedy != nil {
		c.remedy()
	}
	if !c.Held.IsUp() {
		c.Start(c.Held)
	}
	if c.moveTo != nil {
		c.finishMove()
	}
	c.awaitHealth()
	c.Write()
	c.handOver(c.Held)
	c.Write()
	c.await("all rows on "+c.Held.Name, func(ctx context.Context) error {
		rows, err := c.db.Rows(ctx, c.Held)
		if err != nil {
			return err
		}
		isServed := func(row string) bool { return slices.Contains(rows, row) }
		if missing := slices.DeleteFunc(slices.Clone(c.served), isServed); len(missing) > 0 {
			c.Fatalf("the primary lacks the acknowledged rows %q", missing)
		}
		return nil
	})
}

// storedEpoch returns the epoch in the state file of a machine, or 0.
func (c *Cell) storedEpoch(m *rig.Machine) uint64 {
	var state struct{ Epoch uint64 }
	_ = json.Unmarshal([]byte(m.Read(c.stateFile)), &state) // the file may be missing
	return state.Epoch
}

// checkFenced returns an error unless the copy on a machine has accepted an epoch after the given one.
func (c *Cell) checkFenced(m *rig.Machine, epoch uint64) error {
	if c.storedEpoch(m) <= epoch {
		return fmt.Errorf("%s is still at epoch %d", m.Name, epoch)
	}
	return nil
}

// await repeats a condition, and limits the time of each attempt.
func (c *Cell) await(what string, condition func(context.Context) error) {
	c.Helper()
	err := rig.Poll(c.Context(), rig.Patience, pollInterval, func() error {
		ctx, cancel := context.WithTimeout(c.Context(), requestTimeout)
		defer cancel()
		return condition(ctx)
	})
	c.AwaitWithin(0 /* limit */, what, func() error { return err }) // shows the state of the shard
}
