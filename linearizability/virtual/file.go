package virtual

import (
	"encoding/binary"
	"io"
	"maps"
	"slices"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// file is an open file or directory.
type file struct {
	inode   *inode
	disk    *disk // the disk of the process that opened the file
	flags   int
	offset  int
	listing []string // names that remain to be read from a directory; nil before the first read
}

func fileCalls() map[uintptr]systemCall {
	ignored := systemCall{do: returns(success)}
	return map[uintptr]systemCall{
		unix.SYS_PREAD64:         {pointersAt(2), onStream((*file).pread)},
		unix.SYS_PWRITE64:        {pointersAt(2), onStream((*file).pwrite)},
		unix.SYS_GETDENTS64:      {pointersAt(2), onStream((*file).getdents)},
		unix.SYS_FSTAT:           {pointersAt(2), onStream((*file).fstat)},
		unix.SYS_FSTATFS:         {pointersAt(0, 2), onStream((*file).fstatfs)}, // statfs expects its buffer in ptr2
		unix.SYS_LSEEK:           {do: onStream((*file).lseek)},
		unix.SYS_FTRUNCATE:       {do: onStream((*file).ftruncate)},
		unix.SYS_FALLOCATE:       {do: onStream((*file).fallocate)},
		unix.SYS_FCHMOD:          {do: onStream((*file).fchmod)},
		unix.SYS_FSYNC:           {do: onStream((*file).fsync)},
		unix.SYS_FDATASYNC:       {do: onStream((*file).fsync)},
		unix.SYS_FLOCK:           {do: onStream((*file).flock)},
		unix.SYS_MMAP:            {do: sysMmap},
		unix.SYS_MUNMAP:          ignored,
		unix.SYS_FCHOWN:          ignored,
		unix.SYS_SYNC_FILE_RANGE: ignored, // this call does not guarantee durability
		unix.SYS_FADVISE64:       ignored,
		unix.SYS_READAHEAD:       ignored,
	}
}

func (f *file) read(p []byte) (int, unix.Errno) {
	n, err := f.readAt(p, f.offset)
	f.offset += n
	return n, err
}

func (f *file) write(p []byte) (int, unix.Errno) {
	if f.flags&unix.O_APPEND != 0 {
		f.offset = len(f.inode.data)
	}
	n, err := f.writeAt(p, f.offset)
	f.offset += n
	return n, err
}

func (f *file) close() {
	if f.inode.locker == f {
		f.inode.locker = nil
	}
}

func (f *file) readAt(p []byte, offset int) (int, unix.Errno) {
	if f.inode.is(unix.S_IFDIR) {
		return 0, unix.EISDIR
	}
	return copy(p, f.inode.data[min(offset, len(f.inode.data)):]), 0
}

func (f *file) writeAt(p []byte, offset int) (int, unix.Errno) {
	n, end := f.inode, offset+len(p)
	switch {
	case f.flags&unix.O_ACCMODE == unix.O_RDONLY:
		return 0, unix.EBADF
	case n.is(unix.S_IFCHR):
		return len(p), 0
	case f.disk != nil && f.disk.full && end > len(n.data), n.volume.refuses(end - len(n.data)):
		return 0, unix.ENOSPC
	}
	f.disk.record(n, offset, end)
	n.data, n.modified = resize(n.data, max(end, len(n.data))), time.Now()
	return copy(n.data[offset:], p), 0
}

func (f *file) truncate(size int) {
	f.disk.record(f.inode, size, len(f.inode.data))
	f.inode.data, f.inode.modified = resize(f.inode.data, size), time.Now()
}

func (f *file) pread(c call) (int, unix.Errno)  { return f.readAt(c.buffer(), int(c.args[3])) }
func (f *file) pwrite(c call) (int, unix.Errno) { return f.writeAt(c.buffer(), int(c.args[3])) }
func (f *file) fstat(c call) (int, unix.Errno)  { return f.inode.stat(c.ptr1) }

func (f *file) fstatfs(c call) (int, unix.Errno) { return f.inode.statfs(c) }

func (f *file) lseek(c call) (int, unix.Errno) {
	origins := [...]int{io.SeekStart: 0, io.SeekCurrent: f.offset, io.SeekEnd: len(f.inode.data)}
	f.offset, f.listing = origins[c.int(2)]+int(c.args[1]), nil
	return f.offset, 0
}

func (f *file) ftruncate(c call) (int, unix.Errno) {
	f.truncate(int(c.args[1]))
	return 0, 0
}

func (f *file) fallocate(c call) (int, unix.Errno) {
	if f.disk != nil && f.disk.full {
		return 0, unix.ENOSPC
	}
	if end := int(c.args[2] + c.args[3]); c.int(1)&unix.FALLOC_FL_KEEP_SIZE == 0 && end > len(f.inode.data) {
		// Files are kept in memory, and the reserve of a store would free no space on a disk that a fault has filled.
		const maxAllocation = 128 << 20
		if end > maxAllocation {
			return 0, unix.EOPNOTSUPP
		}
		if f.inode.volume.refuses(end - len(f.inode.data)) {
			return 0, unix.ENOSPC
		}
		f.truncate(end)
	}
	return 0, 0
}

func (f *file) fchmod(c call) (int, unix.Errno) {
	f.inode.mode = f.inode.mode&unix.S_IFMT | uint32(c.int(1))
	return 0, 0
}

func (f *file) fsync(c call) (int, unix.Errno) {
	m := c.process.machine
	for m.stalledProgram != "" && m.stalledProgram == c.process.name {
		<-m.disk.stallEnded.next()
	}
	if m.syncDelay > 0 && m.slowProgram == c.process.name {
		time.Sleep(m.syncDelay)
	}
	f.disk.sync(f.inode, m.kernel.timing.sync)
	return 0, 0
}

// flock implements exclusive locks that do not wait.
func (f *file) flock(c call) (int, unix.Errno) {
	switch {
	case c.int(1)&unix.LOCK_UN != 0:
		f.close()
	case f.inode.locker != nil && f.inode.locker != f:
		return 0, unix.EWOULDBLOCK
	default:
		f.inode.locker = f
	}
	return 0, 0
}

// getdents returns the entries of a directory, in the order of their names.
func (f *file) getdents(c call) (int, unix.Errno) {
	if !f.inode.is(unix.S_IFDIR) {
		return 0, unix.ENOTDIR
	}
	if f.listing == nil {
		f.listing = append([]string{}, slices.Sorted(maps.Keys(f.inode.entries))...)
	}
	const nameOffset = int(unsafe.Offsetof(unix.Dirent{}.Name))
	out := c.buffer()
	for ; len(f.listing) > 0; f.listing = f.listing[1:] {
		name := f.listing[0]
		n, size := f.inode.entries[name], (nameOffset+len(name)+8)&^7
		if n == nil {
			continue
		}
		if size > len(out) {
			break
		}
		clear(out[:size])
		binary.NativeEndian.PutUint64(out, n.number)
		binary.NativeEndian.PutUint16(out[unsafe.Offsetof(unix.Dirent{}.Reclen):], uint16(size))
		out[unsafe.Offsetof(unix.Dirent{}.Type)] = byte(n.mode >> 12)
		copy(out[nameOffset:], name)
		out = out[size:]
	}
	return len(c.buffer()) - len(out), 0
}

// sysMmap maps a file, which must not grow afterwards. Writes through the mapping are durable at once.
func sysMmap(k *kernel, c call) (int, unix.Errno) {
	d, err := k.descriptor(c.process, c.int(4))
	if err != 0 {
		return 0, err
	}
	data := d.stream.(*file).inode.data[c.args[5]:]
	if len(data) < int(c.args[1]) {
		return 0, unix.EINVAL
	}
	return int(uintptr(unsafe.Pointer(&data[0]))), 0
}
