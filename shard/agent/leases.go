package agent

import (
	"fmt"
	"os"
	"runtime"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cairndb/cairn/shard"
)

// Leases reads the lease file of an agent, so that another process of the database can check whether a copy may serve.
// It stays valid while the agent restarts, and needs no closing. Its methods are safe for concurrent use.
type Leases struct{ file *leaseFile }

// LeasePath returns the path of the lease file that Serve creates for a socket. On Linux it is usually a symbolic
// link into /dev/shm.
func LeasePath(socket string) string { return socket + ".lease" }

// OpenLeases maps the lease file at path for reading. It fails until Serve has created the file.
func OpenLeases(path string) (*Leases, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close() // the mapping outlives the descriptor
	info, err := file.Stat()
	if err != nil {
		return nil, err
	}
	if info.Size() < 8*leaseWords {
		return nil, fmt.Errorf("lease file %s: it has %d bytes, want %d", path, info.Size(), 8*leaseWords)
	}
	mapped, err := mapLeaseFile(file, unix.PROT_READ)
	if err != nil {
		return nil, fmt.Errorf("lease file %s: %w", path, err)
	}
	defer runtime.KeepAlive(mapped)
	if version := mapped.version.Load(); version != leaseFileVersion {
		return nil, fmt.Errorf("lease file %s: it has version %d, want %d", path, version, leaseFileVersion)
	}
	return &Leases{mapped}, nil
}

// Holds reports whether the copy with a slot (see shard.ServerInfo.Slot) may serve at an epoch now. It is the same
// check as shard.Copy.HasLease.
func (l *Leases) Holds(slot uint32, e shard.Epoch) bool {
	return slot < maxShards && l.file.holds(slot, uint64(e))
}

// Patience returns how long a request should wait for a lease that is missing, because the lease may return.
func (l *Leases) Patience() time.Duration {
	defer runtime.KeepAlive(l)
	return time.Duration(l.file.wait.Load())
}
