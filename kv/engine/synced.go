package engine

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/cairndb/cairn/internal/base"
)

// Pebble mistakes a damaged record of its manifest for a torn write, a missing WAL file for an empty log, and a
// directory without a marker file for a new store. In each case it opens without some of the data, and deletes the
// tables that it no longer knows. To tell such damage from a crash, the file SYNCED records what has been synced.
//
// SYNCED itself is never synced. It is written after the syncs that it describes, so stale contents only make the check
// weaker. The file is ignored if it is torn, missing, or describes another manifest.

const (
	syncedName     = "SYNCED"
	manifestMarker = "marker.manifest.*"
	formatMarker   = "marker.format-version.*"
	// Format strings that turn a file number into the name that Pebble gives the file.
	manifestName = "MANIFEST-%06d"
	walName      = "%06d.log"
	tableName    = "%06d.sst"
)

// syncedState is the content of SYNCED. It is stored in big-endian order, followed by its CRC-32.
type syncedState struct {
	Manifest uint64 // number of the manifest
	Length   int64  // length of the synced part of the manifest
	CRC      uint32 // checksum of the synced part
	WAL      uint64 // number of the newest WAL file that was synced; 0: none since the store was opened
}

// syncedFile writes SYNCED. It is safe for concurrent use. The zero value writes nothing.
type syncedFile struct {
	path string

	mu    sync.Mutex
	state syncedState
}

// update changes the state, and writes it if it differs. An error leaves a stale file, which is safe.
func (f *syncedFile) update(change func(*syncedState)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	before := f.state
	change(&f.state)
	if f.path == "" || f.state == before {
		return
	}
	if out, err := os.OpenFile(f.path, os.O_WRONLY|os.O_CREATE, 0o644); err == nil {
		data, _ := binary.Append(nil, binary.BigEndian, f.state) // cannot fail for a type of fixed size
		_, _ = out.Write(binary.BigEndian.AppendUint32(data, crc32.ChecksumIEEE(data)))
		_ = out.Close()
	}
}

// readSynced returns the state in a file, or the zero value if it is missing or damaged. A file that cannot be read
// is an error, because the store would otherwise open unchecked.
func readSynced(fs vfs.FS, path string) (s syncedState, err error) {
	f, err := openConfirmed(fs, path)
	if isAbsent(err) {
		return s, nil
	} else if err != nil {
		return s, err
	}
	defer f.Close()
	data, err := io.ReadAll(f)
	if n := binary.Size(s); len(data) == n+4 && crc32.ChecksumIEEE(data[:n]) == binary.BigEndian.Uint32(data[n:]) {
		_, _ = binary.Decode(data, binary.BigEndian, &s) // the length was checked
	}
	return s, err
}

// checkBeforeOpen returns a *base.Corruption for the damage that Pebble would overlook, and prepares p.synced.
func (p *Pebble) checkBeforeOpen() error {
	if !p.logs.onDisk {
		return nil
	}
	store, err := pebble.Peek(p.cfg.Dir, p.cfg.FS)
	if err != nil {
		return openError(p.cfg.Dir, markCorruption(p.cfg.Dir, err))
	}
	names, err := p.cfg.FS.List(p.cfg.Dir)
	if err != nil {
		return err
	}
	hasFile := func(format string, minNumber uint64) bool {
		return slices.ContainsFunc(names, func(name string) bool { return fileNumber(name, format) >= minNumber })
	}
	if !store.Exists && (hasFile(walName, 1 /* minNumber */) || hasFile(tableName, 1 /* minNumber */)) {
		return &base.Corruption{Where: p.cfg.Dir, Cause: fmt.Errorf("the file %s is missing", manifestMarker)}
	}
	path := filepath.Join(p.cfg.Dir, syncedName)
	state, err := readSynced(p.cfg.FS, path)
	if err != nil {
		return err
	}
	current := store.Exists && state.Manifest == fileNumber(store.ManifestFilename, manifestName)
	if current {
		if err := checkManifest(p.cfg.FS, store.ManifestFilename, state); err != nil {
			return err
		}
		if state.WAL > 0 && !hasFile(walName, state.WAL) {
			return &base.Corruption{Where: p.cfg.Dir, Cause: fmt.Errorf("the file "+walName+" is missing", state.WAL)}
		}
	}
	if p.cfg.ReadOnly || p.cfg.MustExist && !store.Exists {
		return nil
	}
	p.synced.path = path
	if current {
		p.synced.state, p.synced.state.WAL = state, 0 // opening deletes the old WAL files before it creates a new one
	} else if err := os.Remove(path); !isAbsent(err) { // a stale SYNCED could match the number of a later manifest
		return err
	}
	return nil
}

func checkManifest(fs vfs.FS, path string, synced syncedState) error {
	f, err := openConfirmed(fs, path)
	if isAbsent(err) {
		return &base.Corruption{Where: path, Cause: errors.New("the file is missing")}
	} else if err != nil {
		return err
	}
	defer f.Close()
	sum := crc32.NewIEEE()
	n, err := io.Copy(sum, io.LimitReader(f, synced.Length))
	if err == nil && (n != synced.Length || sum.Sum32() != synced.CRC) {
		cause := fmt.Errorf("damage within its first %d bytes, which were synced", synced.Length)
		return &base.Corruption{Where: path, Cause: cause}
	}
	return err
}

// fileNumber returns the number in the name of a file, or 0 if the name does not have the format.
func fileNumber(path, format string) (n uint64) {
	name := filepath.Base(path)
	anyWidth := strings.Replace(format, "%06d", "%d", 1)
	if _, err := fmt.Sscanf(name, anyWidth, &n); err != nil || name != fmt.Sprintf(format, n) {
		return 0
	}
	return n
}

// manifestFile records its syncs in a syncedFile. Pebble only appends to it, from one goroutine at a time.
type manifestFile struct {
	vfs.File
	synced *syncedFile
	number uint64
	length int64
	crc    uint32
}

// Write implements vfs.File.
func (f *manifestFile) Write(b []byte) (int, error) {
	// Compute the checksum first, because File.Write may modify b.
	f.length, f.crc = f.length+int64(len(b)), crc32.Update(f.crc, crc32.IEEETable, b)
	return f.File.Write(b)
}

// Sync implements vfs.File. Pebble does not sync the file again after an error of Write.
func (f *manifestFile) Sync() error {
	err := f.File.Sync()
	if err == nil {
		f.synced.update(func(s *syncedState) { s.Manifest, s.Length, s.CRC = f.number, f.length, f.crc })
	}
	return err
}
