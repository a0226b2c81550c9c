package virtual

import (
	"cmp"
	"path"
	"strings"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// inode is a file, a directory, a symbolic link, the name of a socket, or /dev/null.
type inode struct {
	number   uint64
	mode     uint32
	modified time.Time
	data     []byte            // content of a file, or target of a link
	entries  map[string]*inode // the children of a directory, by name
	parent   *inode            // the target of ".." in a directory
	volume   *Volume           // nil on the large disk
	listener *socket
	locker   *file // the open file that holds the flock, if any

	writes   uint64 // number of the last write
	unsynced []overwrite
}

func (n *inode) is(kind uint32) bool { return n != nil && n.mode&unix.S_IFMT == kind }

// dirEntry is an entry of a directory. Its inode is nil if the entry does not exist.
type dirEntry struct {
	dir   *inode
	name  string
	inode *inode
}

func (p dirEntry) with(n *inode) dirEntry { return dirEntry{p.dir, p.name, n} }

func (p dirEntry) set() {
	if p.inode == nil {
		delete(p.dir.entries, p.name)
		return
	}
	p.dir.entries[p.name], p.inode.parent = p.inode, p.dir
	p.inode.volume = cmp.Or(p.inode.volume, p.dir.volume)
}

func pathCalls() map[uintptr]systemCall {
	return map[uintptr]systemCall{
		unix.SYS_OPENAT:     {pointersAt(2), onPath(followLink, sysOpenat)},
		unix.SYS_MKDIRAT:    {pointersAt(2), onPath(noFollow, sysMkdirat)},
		unix.SYS_UNLINKAT:   {pointersAt(2), onPath(noFollow, sysUnlinkat)},
		unix.SYS_RENAMEAT:   {pointersAt(2, 4), onPath(noFollow, sysRenameat)},
		unix.SYS_LINKAT:     {pointersAt(2, 4), onPath(noFollow, sysLinkat)},
		unix.SYS_FCHMODAT:   {pointersAt(2), onPath(followLink, sysFchmodat)},
		unix.SYS_FACCESSAT2: {pointersAt(2), onPath(followLink, sysFaccessat)},
		unix.SYS_NEWFSTATAT: {pointersAt(2, 3), sysFstatat},
		unix.SYS_SYMLINKAT:  {pointersAt(1, 3), sysSymlinkat},
		unix.SYS_READLINKAT: {pointersAt(2, 3), sysReadlinkat},
		unix.SYS_GETCWD:     {pointersAt(1), sysGetcwd},
		unix.SYS_STATFS:     {pointersAt(1, 2), sysStatfs},
		unix.SYS_STATX:      {do: returns(unix.ENOSYS)},
		unix.SYS_FCHOWNAT:   {do: returns(success)},
	}
}

func (k *kernel) newInode(mode uint32) *inode {
	k.lastInode++
	n := &inode{number: k.lastInode, mode: mode, modified: time.Now()}
	if n.is(unix.S_IFDIR) {
		n.entries = make(map[string]*inode)
	}
	return n
}

// install creates a file at an absolute path, and the directories above it.
func (k *kernel) install(name string, mode uint32, content string) *inode {
	dir := k.root
	if above := path.Dir(name); above != "/" {
		at, _ := k.walk(k.root, above, followLink, 0 /* links */)
		dir = at.inode
		if dir == nil {
			dir = k.install(above, unix.S_IFDIR|0o755, "")
		}
	}
	n := k.newInode(mode)
	n.data = []byte(content)
	dirEntry{dir, path.Base(name), n}.set()
	return n
}

func cString(p unsafe.Pointer) string { return unix.BytePtrToString((*byte)(p)) }

// Values of the parameter follow, which applies to a symbolic link at the end of a path.
const followLink, noFollow = true, false

// resolve returns the entry that a path names, relative to a directory's descriptor. The entry need not exist. With
// follow, a symbolic link at the end of the path is followed.
func (k *kernel) resolve(p *process, dirfd int, name string, follow bool) (dirEntry, unix.Errno) {
	switch {
	case name == "":
		return dirEntry{}, unix.ENOENT
	case path.IsAbs(name):
		return k.walk(k.root, name, follow, 0 /* links */)
	case dirfd == unix.AT_FDCWD && p.ID == callerID:
		return dirEntry{}, realKernel
	case dirfd == unix.AT_FDCWD:
		return k.walk(k.root, p.dir+"/"+name, follow, 0 /* links */)
	}
	d, err := k.descriptor(p, dirfd)
	if err != 0 {
		return dirEntry{}, err
	}
	return k.walk(d.stream.(*file).inode, name, follow, 0 /* links */)
}

// walk resolves a path, starting at the directory from. links is the number of symbolic links followed so far.
func (k *kernel) walk(from *inode, name string, follow bool, links int) (at dirEntry, err unix.Errno) {
	const maxLinks = 40
	if links > maxLinks {
		return dirEntry{}, unix.ELOOP
	}
	at = dirEntry{from, ".", from}
	if path.IsAbs(name) {
		at = dirEntry{k.root, ".", k.root}
	}
	parts := strings.FieldsFunc(name, func(r rune) bool { return r == '/' })
	for i, part := range parts {
		switch dir := at.inode; {
		case dir == nil:
			return dirEntry{}, unix.ENOENT
		case !dir.is(unix.S_IFDIR):
			return dirEntry{}, unix.ENOTDIR
		case part == "..":
			at = dirEntry{dir, part, dir.parent}
		case part != ".":
			at = dirEntry{dir, part, dir.entries[part]}
		}
		if at.inode.is(unix.S_IFLNK) && (follow || i < len(parts)-1) {
			if at, err = k.walk(at.dir, string(at.inode.data), followLink, links+1); err != 0 {
				return dirEntry{}, err
			}
		}
	}
	return at, 0
}

// onPath implements a system call whose first arguments are the descriptor of a directory and a path.
func onPath(follow bool, do func(*kernel, call, dirEntry) (int, unix.Errno)) func(*kernel, call) (int, unix.Errno) {
	return func(k *kernel, c call) (int, unix.Errno) {
		at, err := k.resolve(c.process, c.int(0), cString(c.ptr1), follow)
		if err != 0 {
			return 0, err
		}
		return do(k, c, at)
	}
}

// disk returns the disk of a process; nil for the caller of Run.
func (p *process) disk() *disk {
	if p.ID == callerID {
		return nil
	}
	return &p.machine.disk
}

// link changes directory entries for a process.
func (k *kernel) link(p *process, entries ...dirEntry) {
	p.disk().link(entries...)
	if p.ID != callerID {
		k.notify(Event{Machine: p.machine, File: entries[0].name})
		return
	}
	// The caller of Run may be moving the files of a stopped machine to another machine. A later loss of power on the
	// stopped machine must not change these files, so a rename makes the writes of all stopped machines durable.
	running := make(map[*Machine]bool)
	for _, other := range k.processes {
		running[other.machine] = running[other.machine] || !other.hasEnded()
	}
	for _, m := range k.machines {
		if !running[m] && len(entries) > 1 {
			m.disk.writeBack()
		}
	}
}

// create adds an entry, unless it exists.
func (k *kernel) create(p *process, at dirEntry, n *inode) (int, unix.Errno) {
	if at.inode != nil {
		return 0, unix.EEXIST
	}
	k.link(p, at.with(n))
	return 0, 0
}

func sysOpenat(k *kernel, c call, at dirEntry) (int, unix.Errno) {
	flags, n := c.int(2), at.inode
	switch {
	case n == nil && flags&unix.O_CREAT == 0:
		return 0, unix.ENOENT
	case n == nil:
		n = k.newInode(unix.S_IFREG | uint32(c.int(3))&0o755)
		k.link(c.process, at.with(n))
	case flags&unix.O_EXCL != 0:
		return 0, unix.EEXIST
	case flags&unix.O_DIRECTORY != 0 && !n.is(unix.S_IFDIR):
		return 0, unix.ENOTDIR
	case flags&unix.O_ACCMODE != unix.O_RDONLY && n.is(unix.S_IFDIR):
		return 0, unix.EISDIR
	}
	f := &file{inode: n, disk: c.process.disk(), flags: flags}
	if flags&unix.O_TRUNC != 0 && len(n.data) > 0 {
		f.truncate(0)
	}
	return k.open(c.process, f), 0
}

func sysMkdirat(k *kernel, c call, at dirEntry) (int, unix.Errno) {
	return k.create(c.process, at, k.newInode(unix.S_IFDIR|uint32(c.int(2))&0o755))
}

func sysUnlinkat(k *kernel, c call, at dirEntry) (int, unix.Errno) {
	switch wantDir := c.int(2)&unix.AT_REMOVEDIR != 0; {
	case at.inode == nil:
		return 0, unix.ENOENT
	case wantDir && !at.inode.is(unix.S_IFDIR):
		return 0, unix.ENOTDIR
	case !wantDir && at.inode.is(unix.S_IFDIR):
		return 0, unix.EISDIR
	case len(at.inode.entries) > 0:
		return 0, unix.ENOTEMPTY
	}
	k.link(c.process, at.with(nil))
	return 0, 0
}

func sysRenameat(k *kernel, c call, from dirEntry) (int, unix.Errno) {
	to, err := k.resolve(c.process, c.int(2), cString(c.ptr2), noFollow)
	switch {
	case err != 0 || from.inode == nil:
		return 0, cmp.Or(err, unix.ENOENT)
	case to.dir.volume != from.dir.volume:
		return 0, unix.EXDEV
	case to.inode != nil && len(to.inode.entries) > 0:
		return 0, unix.ENOTEMPTY
	case to.inode != from.inode:
		k.link(c.process, to.with(from.inode), from.with(nil))
	}
	return 0, 0
}

func sysLinkat(k *kernel, c call, from dirEntry) (int, unix.Errno) {
	to, err := k.resolve(c.process, c.int(2), cString(c.ptr2), noFollow)
	if err != 0 || from.inode == nil {
		return 0, cmp.Or(err, unix.ENOENT)
	}
	return k.create(c.process, to, from.inode)
}

func sysSymlinkat(k *kernel, c call) (int, unix.Errno) {
	at, err := k.resolve(c.process, c.int(1), cString(c.ptr2), noFollow)
	if err != 0 {
		return 0, err
	}
	n := k.newInode(unix.S_IFLNK | 0o777)
	n.data = []byte(cString(c.ptr1))
	return k.create(c.process, at, n)
}

func sysReadlinkat(k *kernel, c call) (int, unix.Errno) {
	out := unsafe.Slice((*byte)(c.ptr2), c.args[3])
	if cString(c.ptr1) == "/proc/self/exe" {
		return copy(out, c.process.path), 0
	}
	at, err := k.resolve(c.process, c.int(0), cString(c.ptr1), noFollow)
	switch {
	case err != 0 || at.inode == nil:
		return 0, cmp.Or(err, unix.ENOENT)
	case !at.inode.is(unix.S_IFLNK):
		return 0, unix.EINVAL
	}
	return copy(out, at.inode.data), 0
}

func sysFstatat(k *kernel, c call) (int, unix.Errno) {
	at, err := k.resolve(c.process, c.int(0), cString(c.ptr1), c.int(3)&unix.AT_SYMLINK_NOFOLLOW == 0)
	if err != 0 || at.inode == nil {
		return 0, cmp.Or(err, unix.ENOENT)
	}
	return at.inode.stat(c.ptr2)
}

func (n *inode) stat(out unsafe.Pointer) (int, unix.Errno) {
	*(*unix.Stat_t)(out) = unix.Stat_t{
		Dev:    n.volume.device(),
		Ino:    n.number,
		Mode:   n.mode,
		Nlink:  1,
		Size:   int64(len(n.data)),
		Blocks: int64(len(n.data)+sectorBytes-1) / sectorBytes,
		Mtim:   unix.NsecToTimespec(n.modified.UnixNano()),
	}
	return 0, 0
}

func sysFchmodat(_ *kernel, c call, at dirEntry) (int, unix.Errno) {
	if at.inode == nil {
		return 0, unix.ENOENT
	}
	at.inode.mode = at.inode.mode&unix.S_IFMT | uint32(c.int(2))
	return 0, 0
}

func sysFaccessat(_ *kernel, _ call, at dirEntry) (int, unix.Errno) {
	if at.inode == nil {
		return 0, unix.ENOENT
	}
	return 0, 0
}

func sysGetcwd(_ *kernel, c call) (int, unix.Errno) {
	return copy(unsafe.Slice((*byte)(c.ptr1), c.args[1]), c.process.dir+"\x00"), 0
}

func sysStatfs(k *kernel, c call) (int, unix.Errno) {
	at, err := k.resolve(c.process, unix.AT_FDCWD, cString(c.ptr1), followLink)
	if err != 0 || at.inode == nil {
		return 0, cmp.Or(err, unix.ENOENT)
	}
	return at.inode.statfs(c)
}

func (n *inode) statfs(c call) (int, unix.Errno) {
	pages := uint64(64 << 30 / pageBytes)
	free := cmp.Or(c.process.machine.disk.reportedFree/pageBytes, pages/2)
	if v := n.volume; v != nil {
		pages, free = uint64(v.capacity/pageBytes), uint64(max(0, v.capacity-v.Used())/pageBytes)
	}
	if c.process.machine.disk.full {
		free = 0
	}
	*(*unix.Statfs_t)(c.ptr2) = unix.Statfs_t{
		Bsize: pageBytes, Frsize: pageBytes, Blocks: pages, Bfree: free, Bavail: free,
		Fsid: unix.Fsid{Val: [2]int32{int32(n.volume.device())}},
	}
	return 0, 0
}
