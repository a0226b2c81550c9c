package engine

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"sync"
	"syscall"

	"github.com/cockroachdb/pebble/v2"

	"github.com/cairndb/cairn/internal/platform"
)

// Writes and syncs of an open file still succeed after the file was deleted, or its directory was renamed or unmounted.
// A restart would not find the written data. So each sync of a log checks afterwards that the file's path still leads
// to the file.

// ErrFileGone stops an engine whose files are no longer in its directory.
var ErrFileGone = errors.New("a file of the store was deleted, moved or replaced while the store was open")

// openLogs is the set of the WAL files and log segments that are open for writing. It is safe for concurrent use.
type openLogs struct {
	onDisk bool     // the store is on the operating system's file system; otherwise nothing is checked
	files  sync.Map // its keys are *openLog
}

// openLog is an element of openLogs. A nil openLog passes all checks.
type openLog struct {
	set  *openLogs
	info fs.FileInfo

	mu   sync.Mutex // held during a check, so that a rename or close by the engine does not look like a loss
	path string     // empty after the file was closed
}

// add adds the file that was just opened at a path.
func (s *openLogs) add(path string) *openLog {
	if !s.onDisk {
		return nil
	}
	info, err := os.Stat(path)
	if err != nil && !isAbsent(err) {
		return nil // without the file's identity, a check could stop a healthy store
	}
	l := &openLog{set: s, info: info, path: path}
	s.files.Store(l, nil)
	return l
}

// rename renames a file by calling do. If the file is in the set, its path is updated, and no check runs in between.
func (s *openLogs) rename(from, to string, do func(from, to string) error) error {
	for key := range s.files.Range {
		l := key.(*openLog)
		l.mu.Lock()
		if l.path != from {
			l.mu.Unlock()
			continue
		}
		defer l.mu.Unlock()
		err := do(from, to)
		if err == nil {
			l.path = to
		}
		return err
	}
	return do(from, to)
}

// check returns an error if the path is known not to lead to the file. Other errors of the disk prove nothing.
func (l *openLog) check() error {
	if l == nil {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.path == "" || platform.KnownSameFile(l.path, l.info) {
		return nil
	}
	if now, err := os.Stat(l.path); isAbsent(err) || err == nil && !os.SameFile(now, l.info) {
		return fmt.Errorf("%w: %s", ErrFileGone, l.path)
	}
	return nil
}

// remove ends the checks. Call it before the file is closed.
func (l *openLog) remove() {
	if l == nil {
		return
	}
	l.set.files.Delete(l)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.path = ""
}

func isAbsent(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR)
}

// checkStillPresent stops a running engine if a file that was just synced is gone.
func (p *Pebble) checkStillPresent(l *openLog) error {
	if !p.lifecycle.running() {
		return nil
	}
	err := l.check()
	if err != nil {
		p.fail(err)
	}
	return err
}

// CheckFiles stops the engine with ErrFileGone if a file needed for a restart is missing. Call it periodically:
// an idle store makes no syncs, and does not read its manifest and tables. It reports whether all files are present.
func (p *Pebble) CheckFiles() bool {
	if !p.logs.onDisk || p.lifecycle.enter() != nil {
		return false
	}
	defer p.lifecycle.leave()
	for l := range p.logs.files.Range {
		if p.checkStillPresent(l.(*openLog)) != nil {
			return false
		}
	}
	// A file can appear to be missing because Pebble replaces it during the search. That cannot happen twice to the
	// same file, so a file counts as missing only if two searches in a row fail to find it.
	if path := p.missingFile(); path != "" && path == p.missingFile() {
		p.fail(fmt.Errorf("%w: %s", ErrFileGone, path))
		return false
	}
	return true
}

// missingFile returns the path of a missing marker, manifest or table, or "".
func (p *Pebble) missingFile() string {
	store, err := pebble.Peek(p.cfg.Dir, p.cfg.FS)
	if err != nil {
		return ""
	}
	if !store.Exists {
		return p.cfg.FS.PathJoin(p.cfg.Dir, manifestMarker)
	}
	if store.FormatMajorVersion == pebble.FormatDefault {
		return p.cfg.FS.PathJoin(p.cfg.Dir, formatMarker)
	}
	paths := []string{store.ManifestFilename}
	levels, _ := p.db.SSTables() // fails only for a table that was just replaced
	for _, level := range levels {
		for _, table := range level {
			paths = append(paths, p.cfg.FS.PathJoin(p.cfg.Dir, table.BackingSSTNum.String()+".sst"))
		}
	}
	for _, path := range paths {
		if _, err := os.Stat(path); isAbsent(err) {
			return path
		}
	}
	return ""
}
