package cluster

import (
	"fmt"
	"os"
	"path/filepath"
	"syscall"

	"github.com/cairndb/cairn/internal/loopdisk"
)

// Tmpfs is a disk that a nemesis can fill.
type Tmpfs struct {
	dir string // the mount point
}

const smallDiskBytes = 512 << 20

func (d Tmpfs) ballast() string { return filepath.Join(d.dir, "ballast") }

// AllocateRest fills the file system until Free is called.
func (d Tmpfs) AllocateRest() error { return loopdisk.Fill(d.ballast()) }

// Free undoes AllocateRest.
func (d Tmpfs) Free() error { return os.RemoveAll(d.ballast()) }

// mountSmallDisk moves the store of a new node to a new file system, if the configuration asks for that.
func (c *Cluster) mountSmallDisk(n *Node) error {
	if !c.Config.SmallDisks {
		return nil
	}
	disk := Tmpfs{n.Dir}
	if err := os.Mkdir(disk.dir, 0o755); err != nil {
		return err
	}
	if err := syscall.Mount("tmpfs", disk.dir, "tmpfs", 0, fmt.Sprint("mode=755,size=", smallDiskBytes)); err != nil {
		return fmt.Errorf("mount %s: %w", disk.dir, err)
	}
	c.Disks = append(c.Disks, disk)
	n.Dir = filepath.Join(disk.dir, "store")
	n.Store = n.Dir
	return nil
}
