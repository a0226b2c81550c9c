package engine

import (
	"bytes"
	"fmt"
	"io"
	"slices"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// Recovery takes a wrong checksum at the end of a log for a torn write, and drops the rest of the log for good. Pebble
// does so anywhere in its manifest. A read that returns a wrong bit only once would thus destroy data that is intact on
// the disk. So recovery reads such bytes twice, and fails unless both reads agree.

// errReadsDiffer is an error of the operating system and not corruption, because the next start may succeed.
var errReadsDiffer = fmt.Errorf("two reads returned different data: %w", syscall.EIO)

// ConfirmRead reads data from an offset of a file again. It returns an error unless it gets the same bytes.
func ConfirmRead(f io.ReaderAt, data []byte, offset int64) error {
	again := make([]byte, min(len(data), rereadBytes))
	for piece := range slices.Chunk(data, rereadBytes) {
		if n, err := f.ReadAt(again[:len(piece)], offset); n < len(piece) && err != io.EOF {
			return err
		} else if !bytes.Equal(again[:n], piece) {
			return errReadsDiffer
		}
		offset += int64(len(piece))
	}
	return nil
}

// confirmedFile is a file whose Read returns only bytes that a second read has confirmed.
type confirmedFile struct {
	vfs.File
	path   string
	offset int64
}

func openConfirmed(fs vfs.FS, path string, opts ...vfs.OpenOption) (vfs.File, error) {
	f, err := fs.Open(path, opts...)
	if err != nil {
		return nil, err
	}
	return &confirmedFile{File: f, path: path}, nil
}

// Read implements vfs.File.
func (f *confirmedFile) Read(p []byte) (int, error) {
	n, err := f.File.Read(p)
	offset := f.offset
	f.offset += int64(n)
	if err := ConfirmRead(f.File, p[:n], offset); err != nil {
		return 0, fmt.Errorf("confirm a read of %s: %w", f.path, err)
	}
	return n, err
}
