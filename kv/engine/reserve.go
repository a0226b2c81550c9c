package engine

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/cairndb/cairn/internal/platform"
)

// ErrNoSpace ends a compaction, or the write of a staged file, that would take the space which the logs need. The
// engine keeps running.
var ErrNoSpace = errors.New("too little disk space is left for this work: free some space")

// ReserveFile is the name of the file of a Reserve. A copy of a store does not need it.
const ReserveFile = "reserve"

// compactionCategory is Pebble's name for the files that compactions write.
const compactionCategory vfs.DiskWriteCategory = "pebble-compaction"

// Reserve is a file without content that holds disk space for a store. A write that finds the disk full shrinks the
// file, and tries again. So the store keeps working after another process has filled the disk. A Reserve is safe for
// concurrent use.
type Reserve struct {
	dir   string
	began time.Time
	mu    sync.Mutex   // held while the size of the file changes
	floor atomic.Int64 // the size below which this process does not shrink the file
}

// postponingFS fails the writes of compactions and snapshots before they exhaust the reserve. They can be repeated
// later, whereas a failed write to a log stops the node.
type postponingFS struct {
	vfs.FS
	reserve    *Reserve
	stagingDir string
	mustPause  atomic.Bool // a write has failed since the last pause
}

type postponableFile struct {
	vfs.File
	fs        *postponingFS
	unchecked atomic.Int64 // bytes since the last measurement
}

// NewReserve returns the reserve of the store in a directory. It creates nothing.
func NewReserve(dir string) *Reserve { return &Reserve{dir: dir, began: time.Now()} }

// Space measures the file system. The result is the zero value if that fails.
func (r *Reserve) Space() Space {
	usage, err := vfs.Default.GetDiskUsage(r.dir)
	if err != nil {
		return Space{}
	}
	s := Space{Total: int64(usage.TotalBytes), Free: int64(usage.AvailBytes)}
	if info, err := os.Stat(r.path()); err == nil {
		s.Reserved = info.Size()
	}
	return s
}

// Refill creates or extends the file, if that is necessary and there is space for it. It returns the new Space, even
// after an error. The store must be open.
func (r *Reserve) Refill() (Space, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	s := r.Space()
	if s.wantedReserve() == s.Reserved || s.IsAmple() && time.Since(r.began) < ampleReserveDelay {
		return s, nil
	}
	err := r.resize(s.wantedReserve(), platform.Allocate)
	s = r.Space()
	r.setFloor(s)
	return s, err
}

// wrap returns a file system whose writes draw on the reserve. The caller has locked the store.
func (r *Reserve) wrap(fs vfs.FS, stagingDir string) vfs.FS {
	s := r.Space()
	r.setFloor(s)
	if s.Free < reserveStepBytes {
		r.release() // for the small files that a starting node writes beside the engine
	}
	for range reserveRetryLayers { // each layer repeats a write once
		fs = vfs.OnDiskFull(fs, r.release)
	}
	return &postponingFS{FS: fs, reserve: r, stagingDir: stagingDir}
}

// setFloor keeps a part of the reserve for the next start, unless this process needs that part itself.
func (r *Reserve) setFloor(s Space) {
	if s.Reserved >= 2*s.restartBytes() {
		r.floor.Store(s.restartBytes())
	}
}

func (r *Reserve) release() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if size, floor := r.Space().Reserved, r.floor.Load(); size > floor {
		// If this fails, so does the write that needs the space.
		_ = r.resize(max(floor, size-reserveStepBytes), (*os.File).Truncate)
	}
}

func (r *Reserve) resize(size int64, change func(*os.File, int64) error) error {
	f, err := os.OpenFile(r.path(), os.O_WRONLY|os.O_CREATE, 0o644)
	if err != nil {
		return err
	}
	defer f.Close()
	if err := change(f, size); err != nil {
		return err
	}
	return f.Sync() // a journaling file system reuses freed blocks only after a commit
}

func (r *Reserve) path() string { return filepath.Join(r.dir, ReserveFile) }

// Create implements vfs.FS.
func (p *postponingFS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if category != compactionCategory && !strings.HasPrefix(name, p.stagingDir) {
		return p.FS.Create(name, category)
	}
	if category == compactionCategory && p.mustPause.Swap(false) {
		<-time.After(postponeTime)
	}
	if err := p.checkSpace(0 /* bytes */); err != nil {
		return nil, err
	}
	f, err := p.FS.Create(name, category)
	if err != nil {
		return nil, err
	}
	return &postponableFile{File: f, fs: p}, nil
}

// OpenReadWrite implements vfs.FS.
func (p *postponingFS) OpenReadWrite(
	name string, category vfs.DiskWriteCategory, opts ...vfs.OpenOption,
) (vfs.File, error) {
	f, err := p.FS.OpenReadWrite(name, category, opts...)
	if err != nil || !strings.HasPrefix(name, p.stagingDir) {
		return f, err
	}
	return &postponableFile{File: f, fs: p}, nil
}

// Unwrap implements vfs.FS.
func (p *postponingFS) Unwrap() vfs.FS { return p.FS }

func (p *postponingFS) checkSpace(bytes int) error {
	s := p.reserve.Space()
	if s.Total > 0 && s.Free+max(0, s.Reserved-p.reserve.floor.Load())-int64(bytes) < s.essentialBytes() {
		p.mustPause.Store(true)
		return ErrNoSpace
	}
	return nil
}

// Write implements vfs.File.
func (f *postponableFile) Write(b []byte) (int, error) {
	if err := f.checkSpace(len(b)); err != nil {
		return 0, err
	}
	return f.File.Write(b)
}

// WriteAt implements vfs.File.
func (f *postponableFile) WriteAt(b []byte, offset int64) (int, error) {
	if err := f.checkSpace(len(b)); err != nil {
		return 0, err
	}
	return f.File.WriteAt(b, offset)
}

func (f *postponableFile) checkSpace(bytes int) error {
	if f.unchecked.Add(int64(bytes)) < spaceCheckBytes {
		return nil
	}
	f.unchecked.Store(0)
	return f.fs.checkSpace(bytes)
}
