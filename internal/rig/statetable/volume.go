package statetable

import (
	"context"
	"errors"
	"os"
	"os/exec"

	"github.com/cairndb/cairn/internal/rig"
)

// Volume is a directory of a machine that could be a separate file system. The table renames it instead of mounting it,
// so it needs no privileges.
type Volume struct {
	Name string
	Dir  string // below the machine's directory
	// Format prepares the empty volume as an operator would. It may be nil.
	Format func(*rig.Machine) error
	// HasRows is set if the copy's rows are lost with the volume.
	HasRows bool
	// MountsOnline is set if the volume can appear while the node and the agent run. Until then, its mount point is
	// read-only. Any other volume returns with the next reboot.
	MountsOnline bool
	// Remedy does what the documentation tells an operator to do after the volume was replaced or rolled back. It is
	// nil if Cairn needs no help.
	Remedy func(*Cell)
}

// nodeStore is the volume of the Cairn node. A node refuses to run without its store, or with an older one. Its
// replacement refuses the copies of its predecessor, so the operator must take those away too.
func nodeStore() Volume {
	return Volume{Name: "store", Dir: "cairn", Remedy: func(c *Cell) {
		c.MayLose(c.onlyHeld...)
		c.Held.Kill()
		c.Held.ReplaceLost()
		c.startEmpty(c.Held)
	}}
}

// Rebuild is the Remedy for a copy that has lost only a part of its files. It leaves a copy alone that recovers.
func Rebuild(c *Cell) {
	c.Write()
	isHealthy := func() error { return c.checkHealth(c.Context()) }
	if rig.Poll(c.Context(), repairTime, pollInterval, isHealthy) == nil {
		return
	}
	c.await("the rebuild", func(context.Context) error {
		if isHealthy() == nil {
			return nil
		}
		_, err := c.Try("shard", "rebuild", c.shard, "--node", c.Held.Name)
		return err
	})
}

// format replaces whatever is at the mount point by an empty volume.
func (v Volume) format(c *Cell, m *rig.Machine) {
	c.Helper()
	c.Must(errors.Join(os.RemoveAll(m.Path(v.Dir)), os.Mkdir(m.Path(v.Dir), 0o700)))
	if v.Format != nil {
		c.Must(v.Format(m))
	}
}

// unmount leaves an empty mount point, to which the user of the servers cannot write.
func (v Volume) unmount(c *Cell, m *rig.Machine) {
	c.Helper()
	m.MayLoseCopy()
	c.Must(errors.Join(os.RemoveAll(v.unmounted(m)), os.Rename(m.Path(v.Dir), v.unmounted(m))))
	c.Must(os.Mkdir(m.Path(v.Dir), 0o555))
}

// mount brings back what unmount has taken away. It hides the files below the mount point.
func (v Volume) mount(c *Cell, m *rig.Machine) {
	c.Helper()
	m.MayLoseCopy()
	c.Must(errors.Join(os.RemoveAll(m.Path(v.Dir)), os.Rename(v.unmounted(m), m.Path(v.Dir))))
}

// snapshot copies the volume as it would be after a crash.
func (v Volume) snapshot(c *Cell, m *rig.Machine) {
	c.Helper()
	resume := m.Suspend(rig.All)
	defer resume()
	_, err := rig.Output(exec.Command("cp", "-a", m.Path(v.Dir), v.snapshotDir(m)))
	c.Must(err)
}

func (v Volume) restore(c *Cell, m *rig.Machine) {
	c.Helper()
	v.unmount(c, m)
	c.Must(errors.Join(os.Remove(m.Path(v.Dir)), os.Rename(v.snapshotDir(m), m.Path(v.Dir))))
}

func (v Volume) unmounted(m *rig.Machine) string { return m.Path("unmounted-" + v.Name) }

func (v Volume) snapshotDir(m *rig.Machine) string { return m.Path("snapshot-" + v.Name) }
