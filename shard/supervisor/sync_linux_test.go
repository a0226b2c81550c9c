package supervisor

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// syncedTree knows what a loss of power would leave of a directory tree: the content of each file, and the entries of
// each directory, as they were at the latest fsync. The kernel reports those calls through a seccomp filter.
type syncedTree struct {
	*testing.T
	root   string
	synced map[uint64][]string // by inode
}

// The structs seccomp_notif and seccomp_notif_resp of Linux.
type (
	seccompRequest struct {
		id   uint64
		_    [3]uint64
		args [6]uint64
	}
	seccompResponse struct {
		id, _    uint64
		_, flags uint32
	}
)

func TestCallsSyncAllThatTheyWrite(t *testing.T) {
	g := newGroup(t, asyncWatchdog)
	d := syncedTree{T: t, root: g.a.dir, synced: map[uint64][]string{}}
	g.epoch, g.leader = 1, g.a
	d.wantDurable("Fence", func() error {
		_, err := g.a.fence(t.Context(), g.epoch)
		return err
	})
	d.wantDurable("Lead", g.lead)
	g.put("first")
	g.fence(g.a, g.epoch+1) // it ends the task, whose writes the filter would miss
	c, err := g.a.agent.Load().copyOf(testShard)
	g.must(err)
	d.wantDurable("Server.SetAside", func() error {
		return c.server.SetAside("records", func(dir string) error {
			return os.Link(filepath.Join(g.a.copyDir(), "state.json"), filepath.Join(dir, "records"))
		})
	})
	d.wantDurable("SetAside", func() error { return g.setAside(g.a) })
	d.wantDurable("WriteFile", func() error {
		_, err := disk.WriteFile(filepath.Join(d.root, "file"), "content")
		return err
	})
	d.wantDurable("MkdirAll", func() error { return disk.MkdirAll(filepath.Join(d.root, "a", "b")) })
}

// wantDurable fails if a call leaves a new entry or a changed file that it has not synced. It sees only the syncs of
// the calling goroutine, and ignores the database's own file.
func (d syncedTree) wantDurable(name string, call func() error) {
	d.Helper()
	d.walk(func(_ string, inode uint64, content []string) { d.synced[inode] = content })
	listeners, done := make(chan int), make(chan error, 1)
	go func() {
		runtime.LockOSThread() // the thread ends with the goroutine, and takes the filter with it
		listener := interceptSyncs()
		listeners <- listener
		if listener >= 0 {
			done <- call()
		}
	}()
	listener := <-listeners
	if listener < 0 {
		d.Skip("SKIPPED: this kernel cannot report system calls through seccomp")
	}
	defer unix.Close(listener)
	for len(done) == 0 {
		d.recordSync(listener)
	}
	if err := <-done; err != nil {
		d.Fatalf("%s: %v", name, err)
	}
	d.walk(func(path string, inode uint64, content []string) {
		for _, part := range content {
			if filepath.Base(path) != dataFile && !strings.HasPrefix(part, dataFile+" ") &&
				!slices.Contains(d.synced[inode], part) {
				d.Errorf("%s has not synced %q in %s", name, part, path)
			}
		}
	})
}

// recordSync waits briefly for a call of fsync, and lets it continue.
func (d syncedTree) recordSync(listener int) {
	ready := []unix.PollFd{{Fd: int32(listener), Events: unix.POLLIN}}
	var request seccompRequest
	if n, _ := unix.Poll(ready, 10 /* milliseconds */); n != 1 || ready[0].Revents&unix.POLLIN == 0 ||
		!ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&request)) {
		return
	}
	inode, content := readInode(fmt.Sprint("/proc/self/fd/", request.args[0]))
	d.synced[inode] = content
	response := seccompResponse{id: request.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
	ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&response)) // after a signal, the call is repeated
}

func (d syncedTree) walk(visit func(path string, inode uint64, content []string)) {
	err := filepath.WalkDir(d.root, func(path string, _ fs.DirEntry, err error) error {
		inode, content := readInode(path)
		visit(path, inode, content)
		return err
	})
	if err != nil {
		d.Fatal(err)
	}
}

// readInode returns the text of a file, or the name and inode of each entry of a directory.
func readInode(path string) (inode uint64, content []string) {
	inodeOf := func(path string) uint64 {
		var stat syscall.Stat_t
		_ = syscall.Stat(path, &stat) // 0 matches no file
		return stat.Ino
	}
	if text, err := os.ReadFile(path); err == nil {
		return inodeOf(path), []string{string(text)}
	}
	entries, _ := os.ReadDir(path)
	for _, e := range entries {
		content = append(content, fmt.Sprint(e.Name(), " ", inodeOf(filepath.Join(path, e.Name()))))
	}
	return inodeOf(path), content
}

// interceptSyncs makes each fsync of this thread wait for an answer on the returned descriptor, which is -1 on failure.
func interceptSyncs() int {
	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}, // the number of the call
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: unix.SYS_FSYNC, Jf: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_USER_NOTIF},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW},
	}
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	_ = unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) // if it fails, so does the next call
	listener, _, _ := unix.Syscall(unix.SYS_SECCOMP,
		unix.SECCOMP_SET_MODE_FILTER, unix.SECCOMP_FILTER_FLAG_NEW_LISTENER, uintptr(unsafe.Pointer(&program)))
	return int(listener)
}

func ioctl(fd int, request uintptr, argument unsafe.Pointer) (ok bool) {
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), request, uintptr(argument))
	return errno == 0
}
