package cluster

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"

	"github.com/cairndb/cairn/internal/loopdisk"
)

// Tmpfs is a disk that a nemesis can fill.
type Tmpfs struct {
	dir   string // the mount point
	bytes int64
}

const smallDiskBytes = 512 << 20

func (d Tmpfs) ballast() string { return filepath.Join(d.dir, "ballast") }

// mount mounts the disk or, with MS_REMOUNT, changes its size.
func (d Tmpfs) mount(flags uintptr, bytes int64) error {
	if err := syscall.Mount("tmpfs", d.dir, "tmpfs", flags, fmt.Sprint("mode=755,size=", bytes)); err != nil {
		return fmt.Errorf("mount %s: %w", d.dir, err)
	}
	return nil
}

// ballastLimit is the free space that fill leaves when it shrinks the disk. Filling the whole disk would take seconds.
const ballastLimit = 64 << 20

// fill shrinks the disk, and allocates the remaining space to the directory ballast.
func (d Tmpfs) fill() error {
	var fs syscall.Statfs_t
	if err := syscall.Statfs(d.dir, &fs); err != nil {
		return err
	}
	size := int64(fs.Blocks-fs.Bfree)*int64(fs.Bsize) + ballastLimit
	if err := d.mount(syscall.MS_REMOUNT, size); err != nil {
		return err
	}
	return d.AllocateRest()
}

// AllocateRest fills the file system until Free is called.
func (d Tmpfs) AllocateRest() error { return loopdisk.Fill(d.ballast()) }

// Free undoes fill.
func (d Tmpfs) Free() error {
	return errors.Join(d.mount(syscall.MS_REMOUNT, d.bytes), os.RemoveAll(d.ballast()))
}

// mountSmallDisk moves the store of a new node to a new file system, if the configuration asks for that.
func (c *Cluster) mountSmallDisk(n *Node) error {
	if !c.Config.SmallDisks {
		return nil
	}
	disk := Tmpfs{n.Dir, smallDiskBytes}
	if err := os.Mkdir(disk.dir, 0o755); err != nil {
		return err
	}
	if err := disk.mount(0 /* flags */, disk.bytes); err != nil {
		return err
	}
	c.Disks = append(c.Disks, disk)
	n.Dir = filepath.Join(disk.dir, "store")
	n.Store = n.Dir
	return nil
}
