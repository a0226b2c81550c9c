package process

import (
	"errors"
	"io"
	"os"
	"strings"

	"github.com/cairndb/cairn/shard/supervisor/disk"
)

const rotatedSuffix = ".1"

// ReadLogTail returns the last 16 KiB of a server's log.
func ReadLogTail(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	_, _ = f.Seek(-logTailBytes, io.SeekEnd) // a shorter log is read from its start
	return io.ReadAll(f)
}

// RotateLog moves the content of a log to path.1 if it has grown to 32 MiB. It copies and truncates the file, because
// the server keeps it open. A Process does that without a call.
func RotateLog(path string) error {
	if info, err := os.Stat(path); err != nil || info.Size() < maxLogBytes {
		return nil
	}
	return errors.Join(disk.CopyFile(path, path+rotatedSuffix), os.Truncate(path, 0))
}

// lastLines returns the end of a log as one short line of valid UTF-8, which fits into a status.
func lastLines(log string) string {
	lines := strings.FieldsFunc(log, func(r rune) bool { return r == '\n' || r == '\r' })
	text := strings.Join(lines[max(len(lines)-exitLines, 0):], " | ")
	return strings.ToValidUTF8(text[max(len(text)-exitBytes, 0):], "")
}
