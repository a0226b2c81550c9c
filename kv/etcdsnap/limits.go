package etcdsnap

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// lockTimeout limits the wait for the lock on a database, which etcd holds for as long as it runs.
	lockTimeout = time.Second
	// mappedBytes is the initial size of the memory map of a new database: twice the largest size that etcd recommends.
	// Each time the map must grow, bbolt copies everything that the transaction has written.
	mappedBytes = 16 << 30
	// leasesPerBlock keeps a block of leases far below the limit of kv/snapfile: a lease has at most 40 bytes.
	leasesPerBlock = 10_000
	// versionOverheadBytes is an upper bound for the header of a version in a block: three lengths and a revision.
	versionOverheadBytes = 20
)
