package postgres

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard"
)

// walWriter appends to the WAL of a delayed server, which reads the same files meanwhile. The server takes a record
// that is only partly written for the end of the WAL, and reads it again later. Like PostgreSQL's WAL receiver, the
// writer creates each segment at its full size, and syncs it before it starts the next one.
type walWriter struct {
	server       server
	segmentBytes uint64
	end          shard.Position

	file  *os.File // the segment that contains end; nil until the first write to it
	dirty bool     // file has data that is not synced
}

func (w *walWriter) write(wal []byte) error {
	for len(wal) > 0 {
		if err := w.open(); err != nil {
			return err
		}
		offset := w.end.Offset % w.segmentBytes
		n := min(uint64(len(wal)), w.segmentBytes-offset)
		if _, err := w.file.WriteAt(wal[:n], int64(offset)); err != nil {
			return err
		}
		wal, w.end.Offset, w.dirty = wal[n:], w.end.Offset+n, true
		if offset+n == w.segmentBytes {
			if err := w.sync(); err != nil {
				return err
			}
			w.close()
		}
	}
	return nil
}

func (w *walWriter) open() (err error) {
	if w.file != nil {
		return nil
	}
	path := w.server.segmentPath(w.end, w.segmentBytes)
	if !exists(path) {
		if _, err := writeFile(path, strings.Repeat("\x00", int(w.segmentBytes))); err != nil {
			return err
		}
	}
	w.file, err = os.OpenFile(path, os.O_WRONLY, 0)
	return err
}

func (w *walWriter) sync() error {
	if !w.dirty {
		return nil
	}
	w.dirty = false
	return w.file.Sync()
}

func (w *walWriter) close() {
	if w.file != nil {
		_ = w.file.Close() // only synced data counts
		w.file = nil
	}
}

// beginTimeline continues the WAL on a timeline that forks at its end. The first segment of a timeline starts with the
// records of its parent. Call it before the first write.
func (w *walWriter) beginTimeline(next shard.Epoch) error {
	parent := w.server.segmentPath(w.end, w.segmentBytes)
	w.end.Epoch = next
	if shared := w.end.Offset % w.segmentBytes; shared > 0 {
		return copySegmentStart(parent, w.server.segmentPath(w.end, w.segmentBytes), shared)
	}
	return nil
}

// truncateWAL deletes a stopped server's WAL after a position, and all later timelines. It starts at the end, so that
// an interruption leaves no gap.
func (s server) truncateWAL(at shard.Position, segmentBytes uint64) error {
	last := s.segmentPath(at, segmentBytes)
	for _, path := range slices.Backward(s.walFiles(strings.Repeat("[0-9A-F]", 24))) {
		if path <= last {
			break
		}
		if err := errors.Join(os.Remove(path), platform.SyncDir(filepath.Dir(path))); err != nil {
			return err
		}
	}
	if err := copySegmentStart(last, last, at.Offset%segmentBytes); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return s.trimHistories()
}

// copySegmentStart atomically writes a segment that has the first n bytes of another one, and zeros after them.
func copySegmentStart(from, to string, n uint64) error {
	data, err := os.ReadFile(from)
	if err != nil {
		return err
	} else if uint64(len(data)) < n {
		return fmt.Errorf("%s has only %d bytes, want at least %d", from, len(data), n)
	}
	clear(data[n:])
	_, err = writeFile(to, string(data))
	return err
}

// segmentPath returns the path of the segment that contains a position.
func (s server) segmentPath(at shard.Position, segmentBytes uint64) string {
	high, low := at.Offset>>32, at.Offset&(1<<32-1)
	return s.path("pg_wal", fmt.Sprintf("%08X%08X%08X", uint64(at.Epoch), high, low/segmentBytes))
}
