package engine

import (
	"sync"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
)

// DiskFaults injects disk faults below Pebble while the engine runs, for tests with real processes. Engines opened
// without it have no overhead. Its methods are safe for concurrent use.
type DiskFaults struct {
	mu    sync.Mutex
	cond  sync.Cond
	state DiskState
}

// DiskState is the set of injected faults. The zero value is a healthy disk.
type DiskState struct {
	StallSyncs bool          // syncs block until this is cleared
	Slow       time.Duration // additional duration of each write and sync
	FailReads  bool          // reads fail with EIO
	FailWrites bool          // writes fail with EIO
	FailSyncs  bool          // syncs fail with EIO
	Full       bool          // writes fail with ENOSPC

	StallCompactions bool // compactions block until this is cleared; flushes continue
}

// NewDiskFaults returns a DiskFaults without any fault.
func NewDiskFaults() *DiskFaults {
	d := &DiskFaults{}
	d.cond.L = &d.mu
	return d
}

// Set replaces the injected faults. Ending a stall unblocks the waiting syncs.
func (d *DiskFaults) Set(s DiskState) {
	d.mu.Lock()
	d.state = s
	d.mu.Unlock()
	d.cond.Broadcast()
}

// wrap returns a file system that injects the faults into fs.
func (d *DiskFaults) wrap(fs vfs.FS) vfs.FS {
	return stallingFS{errorfs.Wrap(fs, errorfs.InjectorFunc(d.inject)), d}
}

// stallingFS implements DiskState.StallCompactions. An errorfs.Op does not tell who creates a file.
type stallingFS struct {
	vfs.FS
	faults *DiskFaults
}

// Create implements vfs.FS.
func (fs stallingFS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	d := fs.faults
	d.mu.Lock()
	for category == compactionCategory && d.state.StallCompactions {
		d.cond.Wait()
	}
	d.mu.Unlock()
	return fs.FS.Create(name, category)
}

// inject runs before each operation and delays it or returns its error.
func (d *DiskFaults) inject(op errorfs.Op) error {
	sync, write, read := classify(op.Kind)
	d.mu.Lock()
	for sync && d.state.StallSyncs {
		d.cond.Wait()
	}
	s := d.state
	d.mu.Unlock()
	if s.Slow > 0 && (sync || write) {
		<-time.After(s.Slow) // this is the injected fault: a slow disk
	}
	switch {
	case s.FailSyncs && sync, s.FailWrites && write, s.FailReads && read:
		return syscall.EIO
	case s.Full && write:
		return syscall.ENOSPC
	}
	return nil
}

func classify(k errorfs.OpKind) (sync, write, read bool) {
	switch k {
	case errorfs.OpFileSync, errorfs.OpFileSyncData, errorfs.OpFileSyncTo:
		return true, false, false
	case errorfs.OpFileWrite, errorfs.OpFileWriteAt, errorfs.OpCreate,
		errorfs.OpReuseForWrite, errorfs.OpFilePreallocate:
		return false, true, false
	case errorfs.OpFileRead, errorfs.OpFileReadAt:
		return false, false, true
	}
	return false, false, false
}
