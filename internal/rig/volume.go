package rig

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"

	"github.com/cairndb/cairn/internal/platform"
)

// Volume is a file system in memory that belongs to one machine. Only the files in it take memory.
type Volume struct {
	cluster *Cluster
	dir     string
}

// Mount mounts a volume at a directory of the machine, until the test ends. It skips the test if that is not allowed.
func (m *Machine) Mount(name string, mib int64) *Volume {
	c, dir := m.cluster, m.Path(name)
	c.Must(os.MkdirAll(dir, 0o755))
	options := fmt.Sprintf("size=%dm,mode=700", mib)
	if _, err := Output(exec.Command("mount", "-t", "tmpfs", "-o", options, "tmpfs", dir)); err != nil {
		c.Skip("SKIPPED: needs the right to mount:", err)
	}
	c.Cleanup(func() {
		m.killAll() // after the unmount, the directory of a server no longer shows to which machine it belongs
		c.Must(exec.Command("umount", "--lazy", dir).Run())
	})
	return m.Volume(name)
}

// Volume returns the volume that Mount has mounted at a directory of the machine.
func (m *Machine) Volume(name string) *Volume { return &Volume{cluster: m.cluster, dir: m.Path(name)} }

// Usage returns the used space and the size of the volume, in MiB.
func (v *Volume) Usage() (used, size int64) {
	disk, err := platform.DiskOf(v.dir)
	v.cluster.Must(err)
	return int64(disk.Used >> 20), int64(disk.Total >> 20)
}

// Resize changes the size of the volume.
func (v *Volume) Resize(mib int64) {
	_, err := Output(exec.Command("mount", "-o", fmt.Sprintf("remount,size=%dm", mib), v.dir))
	v.cluster.Must(err)
}

// LeaveFree resizes the volume so that it has the given free space. Unlike a large file, that takes no memory.
func (v *Volume) LeaveFree(mib int64) {
	used, _ := v.Usage()
	v.Resize(used + 1 + mib) // used is rounded down
}

// AwaitSize waits until the leader of the cluster's shard has reported at least the given size.
func (c *Cluster) AwaitSize(bytes uint64) {
	c.Helper()
	c.Await("the size of the shard", func() error {
		var shard struct {
			Leader  uint64
			Members []struct{ Node, Bytes uint64 }
		}
		out, err := c.Try("shard", "show", c.cfg.Shard, "-o", "json")
		err = errors.Join(err, json.Unmarshal([]byte(out), &shard))
		for _, m := range shard.Members {
			if m.Node == shard.Leader && m.Bytes >= bytes {
				return nil
			}
		}
		return errors.Join(err, fmt.Errorf("got %+v", shard))
	})
}

// AwaitNodes waits until the node of each machine is active, and has sent a heartbeat.
func (c *Cluster) AwaitNodes() {
	c.Helper()
	c.Await("the nodes", func() error {
		var list struct {
			Nodes []struct {
				State string
				Load  *struct{}
			}
		}
		out, err := c.Try("node", "ls", "-o", "json")
		err = errors.Join(err, json.Unmarshal([]byte(out), &list))
		ready := 0
		for _, n := range list.Nodes {
			if n.State == "active" && n.Load != nil {
				ready++
			}
		}
		if ready < len(c.Machines) {
			return errors.Join(err, fmt.Errorf("%d are ready", ready))
		}
		return nil
	})
}
