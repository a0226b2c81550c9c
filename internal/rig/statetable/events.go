package statetable

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"syscall"

	"github.com/cairndb/cairn/internal/rig"
)

// event is a column of the table. The package comment describes each.
type event struct {
	name        string
	do          func(*Cell)
	needsQuorum bool
	rollsBack   *Volume // of which the cell needs a snapshot
}

func events(volumes []Volume) []event {
	all := []event{
		{name: "kill-primary", do: (*Cell).killPrimary, needsQuorum: true},
		{name: "hand-over", do: (*Cell).handOverTwice, needsQuorum: true},
		{name: "recover", do: (*Cell).recoverShard, needsQuorum: true},
		{name: "restart-agent", do: (*Cell).restartAgent, needsQuorum: true},
	}
	for _, v := range volumes {
		all = append(all,
			event{name: "replace-" + v.Name, do: func(c *Cell) { c.replace(v) }},
			event{name: "late-" + v.Name, do: func(c *Cell) { c.mountLate(v) }},
			event{name: "roll-back-" + v.Name, do: func(c *Cell) { c.rollBack(v) }, rollsBack: &v},
		)
	}
	return all
}

// killPrimary releases the copy only after the election has reached the other copies. The new primary may need the held
// copy for its first commit.
func (c *Cell) killPrimary() {
	primary := c.Primary()
	epoch := c.storedEpoch(primary)
	primary.Kill()
	if !c.paused {
		survivor := slices.DeleteFunc(c.Others(), func(m *rig.Machine) bool { return m == primary })[0]
		c.await("an election", func(context.Context) error { return c.checkFenced(survivor, epoch) })
		c.linger()
	}
	c.release()
	if !c.lost {
		c.Write()
	}
}

func (c *Cell) handOverTwice() {
	ctx, cancel := context.WithTimeout(c.Context(), requestTimeout)
	defer cancel()
	_ = c.transfer(ctx, c.Held) // Cairn rightly refuses most states, and finish notices a loss
	c.Write()
	if c.paused {
		c.release()
	}
	primary := c.Primary()
	c.handOver(slices.DeleteFunc(c.Others(), func(m *rig.Machine) bool { return m == primary })[0])
	c.Write()
}

// recoverShard accepts a loss although no data is destroyed. So each row must still be somewhere at the end.
func (c *Cell) recoverShard() {
	data, restarted := c.volumes[0], c.Others()
	if c.Primary() == c.Held {
		restarted = c.Machines
	}
	voter := c.Others()[0]
	epoch := c.storedEpoch(voter)
	for _, m := range restarted {
		m.Kill()
	}
	for _, m := range c.Others() {
		data.unmount(c, m)
	}
	for _, m := range restarted {
		c.Start(m)
	}
	if c.paused {
		c.release()
	}
	c.await("an election", func(context.Context) error { return c.checkFenced(voter, epoch) })
	c.linger()
	c.served = nil
	c.await("the recovery", func(ctx context.Context) error {
		_, err := c.Try("shard", "recover", c.shard, "--accept-data-loss")
		if _, noPrimary := c.findPrimary(ctx); noPrimary == nil || c.incomplete {
			return nil // the command refuses a shard that has a primary, or no copy that could be one
		}
		return err
	})
	c.linger()
	c.release()
	for _, m := range c.Others() {
		data.mount(c, m)
	}
}

func (c *Cell) restartAgent() {
	killed := c.Held.PIDs(rig.Agent)
	if c.Held.Signal(rig.Agent, syscall.SIGKILL) == 0 {
		c.Fatalf("%s has no agent", c.Held.Name)
	}
	c.await("a new agent", func(context.Context) error {
		if pids := c.Held.PIDs(rig.Agent); len(pids) == 0 || slices.Equal(pids, killed) {
			return errors.New("the node has not started one")
		}
		return nil
	})
	c.linger()
}

func (c *Cell) replace(v Volume) {
	c.reboot(func() {
		v.unmount(c, c.Held)
		v.format(c, c.Held)
	})
	c.acceptLossOf(v)
}

func (c *Cell) rollBack(v Volume) {
	c.reboot(func() { v.restore(c, c.Held) })
	if c.rewound && v.Remedy == nil {
		v.Remedy = Rebuild
	}
	c.acceptLossOf(v)
}

func (c *Cell) mountLate(v Volume) {
	if v.MountsOnline {
		c.reboot(func() { v.unmount(c, c.Held) })
		v.mount(c, c.Held)
		return
	}
	c.reboot(func() { // the programs write into the empty mount point
		v.unmount(c, c.Held)
		v.format(c, c.Held)
	})
	c.Held.Kill()
	v.mount(c, c.Held)
	c.Start(c.Held)
}

// reboot changes the volumes of the held machine while it is down. The copy has stored its state, so it is released.
func (c *Cell) reboot(change func()) {
	c.Held.Kill()
	change()
	c.Start(c.Held)
	c.release()
	c.awaitAgent(c.Held)
	c.linger()
}

// acceptLossOf declares what follows when the present content of a volume is gone for good.
func (c *Cell) acceptLossOf(v Volume) {
	if slices.ContainsFunc(c.volumes, func(now Volume) bool { return now.Name == v.Name && now.HasRows }) {
		c.MayLose(c.onlyHeld...)
	}
	if v.Remedy != nil {
		c.remedy = func() { v.Remedy(c) }
	}
}

// handOver waits until a machine has the primary.
func (c *Cell) handOver(to *rig.Machine) {
	c.Helper()
	c.await("the hand-over to "+to.Name, func(ctx context.Context) error {
		primary, err := c.findPrimary(ctx)
		if err != nil || primary == to {
			return err
		}
		return errors.Join(fmt.Errorf("%s is the primary", primary.Name), c.transfer(ctx, to))
	})
}

// linger lets a fault last. Cairn and the agents repeat their steps several times meanwhile, and no event tells that
// they have run out of wrong things to do.
func (c *Cell) linger() { rig.Sleep(c.Context(), lingerTime) }
