package agent

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"sync/atomic"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/platform"
)

// leaseFileVersion is the first word of a lease file. It does not change with the version of the protocol.
const leaseFileVersion = 1

// leaseWords is the size of the lease file in words: version, node and deadline, one epoch per slot, and the wait.
const leaseWords = 3 + maxShards + 1

// ownerClusterOffset is the position of leaseFile.cluster in leaseFile.owner, after the node.
const ownerClusterOffset = 8

// leaseFile records which copies may serve (see agentwire.Rights). It is mapped into memory, so that other processes of
// the database can read it; docs/how-to/agents.md describes the layout, and leasememory.go the location.
type leaseFile struct {
	path string // LeasePath
	file *os.File
	mem  []byte // the mapping of file
	// owner is a small file on the disk that keeps the word node across reboots. A lock on it keeps a second agent from
	// starting.
	owner   *os.File
	cluster uint64 // of the node that owns the storage; 0: unknown. Only owner stores it
	version *atomic.Uint64
	node    *atomic.Uint64 // ID of the node that owns the storage; 0 until the first Attach
	rights  agentwire.Rights
	wait    *atomic.Uint64 // nanoseconds for which a request should wait until its copy may serve
}

// openLeaseFile opens or creates the file, and revokes any rights to serve that an earlier process has left in it. The
// file is never replaced while a reader has mapped it.
func openLeaseFile(ctx context.Context, path string) (_ *leaseFile, err error) {
	owner, err := os.OpenFile(path+".node", os.O_RDWR|os.O_CREATE, 0o644)
	if err != nil {
		return nil, err
	}
	var file *os.File
	defer func() {
		if err != nil {
			_ = file.Close() // it may be nil
			err = errors.Join(fmt.Errorf("lease file %s: %w", path, err), owner.Close())
		}
	}()
	if err := platform.TryLock(owner); err != nil {
		return nil, fmt.Errorf("another agent is running: %w", err)
	}
	cluster, err := readWord(owner, ownerClusterOffset)
	if err != nil {
		return nil, err
	}
	node, err := readOwner(path, owner)
	if err == nil {
		err = writeOwner(owner, node)
	}
	if err == nil {
		file, err = openBestFile(ctx, path)
	}
	if err != nil {
		return nil, err
	}
	if err := platform.TryLock(file); err != nil { // version 0.4 locks only this file
		return nil, fmt.Errorf("another agent is running: %w", err)
	}
	// Writing zeros allocates the file's blocks. Otherwise a write to the mapping could raise SIGBUS on a full disk.
	if _, err := file.WriteAt(make([]byte, 8*(leaseWords-2)), 8*2); err != nil {
		return nil, err
	}
	f, err := mapLeaseFile(file, unix.PROT_READ|unix.PROT_WRITE)
	if err != nil {
		return nil, err
	}
	f.path, f.owner, f.cluster = path, owner, cluster
	f.node.Store(node)
	f.version.Store(leaseFileVersion)
	return f, nil
}

// readOwner returns the node that owns the storage, or 0. An operator ends the ownership by deleting path.
func readOwner(path string, owner *os.File) (uint64, error) {
	info, err := os.Lstat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return 0, nil
	} else if err != nil {
		return 0, err
	}
	source, offset := owner, int64(0)
	if info.Mode().IsRegular() { // version 0.4 has recorded the node only there
		if source, err = os.Open(path); err != nil {
			return 0, err
		}
		defer source.Close()
		offset = 8
	}
	return readWord(source, offset)
}

// readWord returns the word at an offset of a file, or 0 if the file is shorter.
func readWord(source *os.File, offset int64) (uint64, error) {
	var word [8]byte
	if _, err := source.ReadAt(word[:], offset); err != nil && !errors.Is(err, io.EOF) {
		return 0, err
	}
	return binary.NativeEndian.Uint64(word[:]), nil
}

func writeOwner(owner *os.File, node uint64) error {
	_, err := owner.WriteAt(binary.NativeEndian.AppendUint64(nil, node), 0)
	return err
}

// openBestFile opens the lease file in shared memory if it can, and otherwise at path itself.
func openBestFile(ctx context.Context, path string) (*os.File, error) {
	info, err := os.Lstat(path)
	isRegular := err == nil && info.Mode().IsRegular()
	isLink := err == nil && !isRegular
	if target := linkedFile(path); target != "" { // servers may have mapped it, so no error permits another file
		return openOwnFile(target)
	}
	var obstacle error
	switch {
	case !platform.IsInMemory(platform.SharedMemoryDir), !isLink && platform.IsInMemory(filepath.Dir(path)):
	case isRegular && !platform.IsKnownUnused(path):
		obstacle = errors.New("a process may have mapped the present file: stop the agent and its servers once")
	default:
		file, err := createInMemory(ctx, path)
		if err == nil {
			return file, nil
		}
		obstacle = err
	}
	if obstacle != nil {
		slog.Warn("the lease file stays on the disk, so a freeze of that volume causes a failover",
			"file", path, "reason", obstacle)
	}
	if isLink { // its target is missing, or may belong to another agent
		if err := os.Remove(path); err != nil {
			return nil, err
		}
	}
	return os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o644)
}

// mapLeaseFile maps a file that has its full size.
func mapLeaseFile(file *os.File, protection int) (*leaseFile, error) {
	mem, err := unix.Mmap(int(file.Fd()), 0, 8*leaseWords, protection, unix.MAP_SHARED)
	if err != nil {
		return nil, err
	}
	all := unsafe.Slice((*atomic.Uint64)(unsafe.Pointer(&mem[0])), leaseWords)
	const last = leaseWords - 1
	f := &leaseFile{file: file, mem: mem, version: &all[0], node: &all[1], rights: all[2:last], wait: &all[last]}
	assert.Debug(len(f.rights) == 1+maxShards, "the lease file lacks a slot")
	// Unmap only when f is unreachable, because the database may call Copy.Leads after Serve has returned.
	runtime.AddCleanup(f, func(mem []byte) { _ = unix.Munmap(mem) }, mem)
	return f, nil
}

// remap replaces the mapped file by another one of full size, at the same address. So concurrent readers of the words
// need no lock.
func (f *leaseFile) remap(file *os.File, protection int) error {
	defer runtime.KeepAlive(f)
	address := unsafe.Pointer(&f.mem[0])
	_, err := unix.MmapPtr(int(file.Fd()), 0, address, uintptr(len(f.mem)), protection, unix.MAP_SHARED|unix.MAP_FIXED)
	return err
}

// setNode records the node that owns the storage. It waits for the disk only if that node is new.
func (f *leaseFile) setNode(node uint64) error {
	if f.node.Load() == node {
		return nil
	}
	if err := writeOwner(f.owner, node); err != nil {
		return err
	}
	f.node.Store(node)
	return nil
}

// setCluster records the cluster of the node that owns the storage. It waits for the disk only if that cluster is new.
func (f *leaseFile) setCluster(cluster uint64) error {
	if f.cluster == cluster {
		return nil
	}
	if _, err := f.owner.WriteAt(binary.NativeEndian.AppendUint64(nil, cluster), ownerClusterOffset); err != nil {
		return err
	}
	f.cluster = cluster
	return nil
}

func (f *leaseFile) holds(slot uint32, epoch uint64) bool {
	defer runtime.KeepAlive(f)
	return f.rights.Holds(slot, epoch, now())
}

// close ends all rights. It unlocks explicitly, because the mapping keeps the file open.
func (f *leaseFile) close() error {
	f.rights.Clear()
	return errors.Join(platform.Unlock(f.file), f.file.Close(), platform.Unlock(f.owner), f.owner.Close())
}

// now reads the clock that all processes of this machine share. It includes the time during which the machine was
// suspended.
func now() uint64 { return uint64(platform.SinceBoot()) }
