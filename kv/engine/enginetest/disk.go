package enginetest

import (
	"math/rand/v2"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/cairndb/cairn/kv/engine"
)

// Disk is an in-memory disk for Pebble that can crash at any operation. A crash may lose any part of the unsynced data.
type Disk struct {
	fs *vfs.MemFS

	mu     sync.Mutex
	rng    *rand.Rand
	before func() // called before each write operation
}

// NewDisk returns an empty disk. The seed determines which unsynced data survives a crash.
func NewDisk(seed uint64) *Disk {
	return &Disk{fs: vfs.NewCrashableMem(), rng: rand.New(rand.NewPCG(seed, 1))}
}

// Open opens the store on the disk. It must not be open already.
func (d *Disk) Open() (*engine.Pebble, error) {
	fs := errorfs.Wrap(linkFS{d.fs, &d.mu}, errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind.ReadOrWrite() == errorfs.OpIsWrite {
			d.mu.Lock()
			before := d.before
			d.mu.Unlock()
			if before != nil {
				before()
			}
		}
		return nil
	}))
	return engine.OpenPebble(engine.PebbleConfig{Dir: "store", FS: fs, CacheBytes: 1 << 20})
}

// BeforeWrite registers a function to be called before each write operation, on the goroutine that writes. A nil f
// removes it.
func (d *Disk) BeforeWrite(f func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.before = f
}

// Crash returns the disk's state after a crash. All synced data survives. percent is the chance that a block of
// unsynced data survives too.
func (d *Disk) Crash(percent int) *Disk {
	d.mu.Lock()
	defer d.mu.Unlock()
	fs := d.fs.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: percent, RNG: d.rng})
	return &Disk{fs: fs, rng: rand.New(rand.NewPCG(d.rng.Uint64(), 1))}
}

// linkFS prevents a simulated crash during a call of Link. MemFS.Link takes a read lock twice, and deadlocks if a crash
// requests the write lock in between.
type linkFS struct {
	vfs.FS
	mu *sync.Mutex
}

// Link implements vfs.FS.
func (l linkFS) Link(oldname, newname string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.FS.Link(oldname, newname)
}
