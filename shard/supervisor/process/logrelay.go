package process

import (
	"bufio"
	"errors"
	"io"
	"os"
	"path/filepath"
	"time"
)

// RelayLogs copies the lines that servers add to their logs to w, until stop is called. The logs are the files that
// match a pattern of filepath.Glob, including those that appear later. The lines that exist at the call are left out.
//
// A server never waits for w, because it still writes to its file. stop copies the last lines, and gives up after a
// second if w or a disk blocks.
func RelayLogs(pattern string, w io.Writer) (stop func()) {
	r := newLogRelay(pattern, w)
	stopping, stopped := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(stopped)
		for ticks := time.Tick(relayInterval); ; {
			select {
			case <-ticks:
				r.copyNewLines()
			case <-stopping:
				r.copyNewLines()
				return
			}
		}
	}()
	return func() {
		close(stopping)
		select {
		case <-stopped:
		case <-time.After(relayStopTimeout):
		}
	}
}

type logRelay struct {
	pattern string
	out     io.Writer
	offsets map[string]int64 // of the first byte that was not copied, by the path of the log
}

func newLogRelay(pattern string, w io.Writer) *logRelay {
	r := &logRelay{pattern: pattern, out: w}
	r.offsets = r.readSizes()
	return r
}

func (r *logRelay) readSizes() map[string]int64 {
	sizes := map[string]int64{}
	paths, _ := filepath.Glob(r.pattern) // an invalid pattern matches nothing
	for _, path := range paths {
		if info, err := os.Stat(path); err == nil {
			sizes[path] = info.Size()
		}
	}
	return sizes
}

func (r *logRelay) copyNewLines() {
	for path, size := range r.readSizes() {
		offset := r.offsets[path]
		if size < offset { // RotateLog has moved the content
			r.copyFrom(path+rotatedSuffix, offset)
			offset = 0
		}
		if size > offset {
			offset = r.copyFrom(path, offset)
		}
		r.offsets[path] = offset
	}
}

// copyFrom copies the complete lines that follow an offset, and returns the offset after them. After an error, the next
// call continues there.
func (r *logRelay) copyFrom(path string, offset int64) int64 {
	f, err := os.Open(path)
	if err != nil {
		return offset
	}
	defer f.Close()
	if _, err := f.Seek(offset, io.SeekStart); err != nil {
		return offset
	}
	for lines := bufio.NewReaderSize(f, relayLineBytes); ; {
		line, err := lines.ReadSlice('\n')
		if err != nil && !errors.Is(err, bufio.ErrBufferFull) {
			return offset
		}
		n, err := r.out.Write(line)
		offset += int64(n)
		if err != nil {
			return offset
		}
	}
}
