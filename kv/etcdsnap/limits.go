package etcdsnap

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// lockTimeout limits the wait for the lock on a database, which etcd holds for as long as it runs.
	lockTimeout = time.Second
	// mappedBytes is the address space for a new database, twice the size that etcd recommends at most. bbolt copies
	// all that a transaction has written whenever it needs more.
	mappedBytes = 16 << 30
	// leasesPerBlock keeps a block of leases far below the limit of kv/archive: a lease has at most 40 bytes.
	leasesPerBlock = 10_000
	// versionOverheadBytes bounds the lengths and the revision that a block stores with each version.
	versionOverheadBytes = 20
)
