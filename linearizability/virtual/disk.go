package virtual

import (
	"math/rand/v2"
	"slices"
	"time"

	"golang.org/x/sys/unix"
)

// A change of a file is visible at once. Until the change is durable, the disk keeps a record of how to undo it. A loss
// of power undoes some of these changes. The disk guarantees only what all common Linux file systems guarantee:
//
//   - A sync of a file makes its content durable, but not its name. Before that, any suffix of the writes can be lost,
//     the last write can be torn, and any page that was overwritten can have its old content.
//   - Changes of directories become durable in order. A sync of a directory makes its last change durable, together
//     with all earlier changes of any directory.

// disk contains the changes of one machine that are not durable yet.
type disk struct {
	dirty   []*inode // files with unsynced writes
	journal []*directoryChange

	stalled, full bool
	stallEnded    event       // fires when a stall ends
	reportedFree  uint64      // see Machine.ReportFreeSpace
	fails         func() bool // see Machine.FailDisk
}

// overwrite records how to undo a write or a truncation.
type overwrite struct {
	number uint64 // sequence number of the write within its file
	size   int    // previous size of the file
	offset int
	old    []byte // previous content at the offset
}

// directoryChange is an atomic change of one or two entries.
type directoryChange struct{ previous []dirEntry }

const sectorBytes, pageBytes = 512, 4096

// usesDisk reports whether a system call reads or changes a file or a directory.
func (k *kernel) usesDisk(trap uintptr, c call) bool {
	switch trap {
	case unix.SYS_OPENAT, unix.SYS_MKDIRAT, unix.SYS_UNLINKAT, unix.SYS_RENAMEAT, unix.SYS_LINKAT:
		return true
	case unix.SYS_READ, unix.SYS_PREAD64, unix.SYS_GETDENTS64, unix.SYS_WRITE, unix.SYS_PWRITE64, unix.SYS_FTRUNCATE,
		unix.SYS_FALLOCATE, unix.SYS_FSYNC, unix.SYS_FDATASYNC:
		if d, err := k.descriptor(c.process, c.int(0)); err == 0 {
			f, isFile := d.stream.(*file)
			return isFile && f.disk != nil // a log belongs to the caller of Run
		}
	}
	return false
}

// failOnDisk executes a system call that an unreliable disk disturbs.
func (k *kernel) failOnDisk(trap uintptr, c call) (int, unix.Errno) {
	if trap != unix.SYS_READ && trap != unix.SYS_PREAD64 || rand.IntN(2) == 0 {
		return 0, unix.EIO
	}
	n, err := k.calls[trap].do(k, c)
	if n > 0 {
		c.buffer()[rand.IntN(n)] ^= 1 << rand.IntN(8)
	}
	return n, err
}

// record notes that the bytes in [from, to) of a file are about to be overwritten or truncated. The caller of Run has a
// nil disk, on which all changes are durable at once.
func (d *disk) record(n *inode, from, to int) {
	if d == nil {
		return
	}
	if !slices.Contains(d.dirty, n) {
		d.dirty = append(d.dirty, n)
	}
	from, to = min(from, len(n.data)), min(to, len(n.data))
	n.writes++
	n.unsynced = append(n.unsynced, overwrite{n.writes, len(n.data), from, slices.Clone(n.data[from:to])})
}

// link sets directory entries atomically. An entry without an inode is removed.
func (d *disk) link(entries ...dirEntry) {
	change := &directoryChange{}
	for _, e := range entries {
		change.previous = append(change.previous, dirEntry{e.dir, e.name, e.dir.entries[e.name]})
		e.set()
	}
	if d != nil {
		d.journal = append(d.journal, change)
	}
}

// sync sleeps for a random time of up to maxDelay. Then it makes the changes of a file or directory durable, except
// those that were made during the call.
func (d *disk) sync(n *inode, maxDelay time.Duration) {
	if d == nil {
		return
	}
	var last *directoryChange
	for _, c := range d.journal {
		if slices.ContainsFunc(c.previous, func(e dirEntry) bool { return e.dir == n }) {
			last = c
		}
	}
	writes := n.writes
	time.Sleep(1 + rand.N(maxDelay))
	for d.stalled {
		<-d.stallEnded.next()
	}
	d.journal = d.journal[slices.Index(d.journal, last)+1:]
	n.unsynced = slices.DeleteFunc(n.unsynced, func(w overwrite) bool { return w.number <= writes })
	if len(n.unsynced) == 0 {
		d.dirty = slices.DeleteFunc(d.dirty, func(other *inode) bool { return other == n })
	}
}

// writeBack makes all changes durable.
func (d *disk) writeBack() {
	for _, n := range d.dirty {
		n.unsynced = nil
	}
	d.dirty, d.journal = nil, nil
}

// loseUnsynced undoes changes that are not durable: all of them, or a random part.
func (d *disk) loseUnsynced() {
	all := rand.IntN(2) == 0
	survivors := func(changes int) int {
		if all {
			return 0
		}
		return rand.IntN(changes + 1)
	}
	for _, n := range d.dirty {
		n.keepWrites(survivors(len(n.unsynced)))
	}
	for _, c := range slices.Backward(d.journal[survivors(len(d.journal)):]) {
		for _, e := range slices.Backward(c.previous) {
			e.set()
		}
	}
	d.writeBack()
}

// keepWrites undoes all but the first count unsynced writes of a file. It may also tear the last kept write, and revert
// single pages to their synced content.
func (n *inode) keepWrites(count int) {
	n.data = undo(n.data, n.unsynced[count:])
	if count == 0 {
		return
	}
	if before := n.unsynced[count-1].size; before < len(n.data) {
		n.data = n.data[:min(len(n.data), before+rand.IntN(len(n.data)-before+sectorBytes)/sectorBytes*sectorBytes)]
	}
	synced := undo(slices.Clone(n.data), n.unsynced[:count])
	for at := 0; at < min(len(synced), len(n.data)); at += pageBytes {
		if rand.IntN(4) == 0 {
			copy(n.data[at:], synced[at:min(len(synced), at+pageBytes)])
		}
	}
}

func undo(data []byte, writes []overwrite) []byte {
	for _, w := range slices.Backward(writes) {
		data = resize(data, w.size)
		copy(data[w.offset:], w.old)
	}
	return data
}

// resize cuts data off, or extends it with zeros.
func resize(data []byte, size int) []byte {
	if size <= len(data) {
		return data[:size]
	}
	return append(data, make([]byte, size-len(data))...)
}
