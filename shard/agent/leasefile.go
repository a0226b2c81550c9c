package agent

import (
	"errors"
	"fmt"
	"os"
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

// leaseFile records which copies may serve (see agentwire.Rights). It is mapped into memory, so that other processes of
// the database can read it; docs/how-to/agents.md describes the layout. A lock on the file keeps a second agent from
// starting.
type leaseFile struct {
	file    *os.File
	version *atomic.Uint64
	node    *atomic.Uint64 // ID of the node that owns the storage; 0 until the first Attach
	rights  agentwire.Rights
	wait    *atomic.Uint64 // nanoseconds for which a request should wait until its copy may serve
}

// openLeaseFile opens or creates the file, and revokes any rights to serve that an earlier process has left in it. The
// file is never replaced, because readers may have mapped it.
func openLeaseFile(path string) (_ *leaseFile, err error) {
	file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o644)
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(fmt.Errorf("lease file %s: %w", path, err), file.Close())
		}
	}()
	if err := platform.TryLock(file); err != nil {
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
	f.version.Store(leaseFileVersion)
	return f, nil
}

// mapLeaseFile maps a file that has its full size.
func mapLeaseFile(file *os.File, protection int) (*leaseFile, error) {
	mem, err := unix.Mmap(int(file.Fd()), 0, 8*leaseWords, protection, unix.MAP_SHARED)
	if err != nil {
		return nil, err
	}
	all := unsafe.Slice((*atomic.Uint64)(unsafe.Pointer(&mem[0])), leaseWords)
	const last = leaseWords - 1
	f := &leaseFile{file: file, version: &all[0], node: &all[1], rights: all[2:last], wait: &all[last]}
	assert.Debug(len(f.rights) == 1+maxShards, "the lease file lacks a slot")
	// Unmap only when f is unreachable, because the database may call Copy.Leads after Serve has returned.
	runtime.AddCleanup(f, func(mem []byte) { _ = unix.Munmap(mem) }, mem)
	return f, nil
}

func (f *leaseFile) holds(slot uint32, epoch uint64) bool {
	defer runtime.KeepAlive(f)
	return f.rights.Holds(slot, epoch, now())
}

// close ends all rights. It unlocks explicitly, because the mapping keeps the file open.
func (f *leaseFile) close() error {
	f.rights.Clear()
	return errors.Join(platform.Unlock(f.file), f.file.Close())
}

// now reads the clock that all processes of this machine share. It includes the time during which the machine was
// suspended.
func now() uint64 { return uint64(platform.SinceBoot()) }
