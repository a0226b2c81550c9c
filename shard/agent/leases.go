package agent

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"runtime"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cairndb/cairn/shard"
)

// Leases reads the lease file of an agent, so that another process of the database can check whether a copy may serve.
// It stays valid while the agent restarts, and needs no closing. Its methods are safe for concurrent use.
type Leases struct {
	path string
	file *leaseFile

	mu     sync.Mutex
	mapped fs.FileInfo // identifies the mapped file
}

// LeasePath returns the path of the lease file that Serve creates for a socket. On Linux it is usually a symbolic
// link into /dev/shm.
func LeasePath(socket string) string { return socket + ".lease" }

// OpenLeases maps the lease file at path for reading. It fails until Serve has created the file.
func OpenLeases(path string) (*Leases, error) {
	file, info, err := openFullFile(path)
	if err != nil {
		return nil, err
	}
	defer file.Close() // the mapping outlives the descriptor
	mapped, err := mapLeaseFile(file, unix.PROT_READ)
	if err != nil {
		return nil, fmt.Errorf("lease file %s: %w", path, err)
	}
	defer runtime.KeepAlive(mapped)
	if version := mapped.version.Load(); version != leaseFileVersion {
		return nil, fmt.Errorf("lease file %s: it has version %d, want %d", path, version, leaseFileVersion)
	}
	return &Leases{path: path, file: mapped, mapped: info}, nil
}

// Holds reports whether the copy with a slot (see shard.ServerInfo.Slot) may serve at an epoch now. It is the same
// check as shard.Copy.HasLease. It makes a system call only if the copy lacks the lease.
func (l *Leases) Holds(slot uint32, e shard.Epoch) bool {
	if slot >= maxShards {
		return false
	}
	if l.file.holds(slot, uint64(e)) {
		return true
	}
	l.followReplacement()
	return l.file.holds(slot, uint64(e))
}

// Patience returns how long a request should wait for a lease that is missing, because the lease may return.
func (l *Leases) Patience() time.Duration {
	defer runtime.KeepAlive(l)
	return time.Duration(l.file.wait.Load())
}

// followReplacement maps the new file if the agent has replaced a deleted one. After an error the old file stays, which
// holds no lease.
func (l *Leases) followReplacement() {
	present, err := os.Stat(l.path)
	l.mu.Lock()
	defer l.mu.Unlock()
	if err != nil || os.SameFile(present, l.mapped) {
		return
	}
	file, info, err := openFullFile(l.path)
	if err != nil {
		return
	}
	defer file.Close()
	if l.file.remap(file, unix.PROT_READ) == nil {
		l.mapped = info
	}
}

// openFullFile opens a lease file for reading. It fails if the file is too short to be mapped.
func openFullFile(path string) (*os.File, fs.FileInfo, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, nil, err
	}
	info, err := file.Stat()
	if err == nil && info.Size() < 8*leaseWords {
		err = fmt.Errorf("lease file %s: it has %d bytes, want %d", path, info.Size(), 8*leaseWords)
	}
	if err != nil {
		return nil, nil, errors.Join(err, file.Close())
	}
	return file, info, nil
}

// SinceBoot returns the time since the machine's boot, by the clock of the lease file. It counts a suspension too.
func SinceBoot() time.Duration { return time.Duration(now()) }
