package virtual

import "golang.org/x/sys/unix"

// Volume is a small file system below a directory. It has a separate device number, and a write that does not fit fails
// with ENOSPC. Only the content of files takes space. All other files are on a large disk: see Machine.FillDisk.
type Volume struct {
	root     *inode
	capacity int
	wasFull  bool
}

// Mount creates a directory at an absolute path, as the root of a new volume with a capacity in bytes.
func (w *World) Mount(dir string, capacity int) *Volume {
	v := &Volume{root: w.kernel.install(dir, unix.S_IFDIR|0o755, ""), capacity: capacity}
	v.root.volume = v
	return v
}

// Used returns the bytes of all files on the volume.
func (v *Volume) Used() int { return v.root.size() }

// WasFull reports whether a write has ever failed for lack of space.
func (v *Volume) WasFull() bool { return v.wasFull }

// refuses reports whether a volume lacks the space for more bytes. The nil volume is the large disk.
func (v *Volume) refuses(more int) bool {
	if v == nil || more <= 0 || v.Used()+more <= v.capacity {
		return false
	}
	v.wasFull = true
	return true
}

// device returns the number that stat and statfs report for a volume, which may be nil.
func (v *Volume) device() uint64 {
	if v == nil {
		return 0
	}
	return v.root.number
}

// size returns the bytes of a file or a tree.
func (n *inode) size() int {
	bytes := len(n.data)
	for _, child := range n.entries {
		bytes += child.size()
	}
	return bytes
}
