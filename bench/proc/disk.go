package proc

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/cairndb/cairn/bench/report"
)

// Flushes returns the number of flushes that the disk of a directory has completed for all processes. It fails if the
// directory is not on a block device.
func Flushes(dir string) (float64, error) {
	var info unix.Stat_t
	if err := unix.Stat(dir, &info); err != nil {
		return 0, fmt.Errorf("stat %s: %w", dir, err)
	}
	device := fmt.Sprintf("/sys/dev/block/%d:%d", unix.Major(info.Dev), unix.Minor(info.Dev))
	if _, err := os.Stat(device + "/partition"); err == nil {
		device += "/.." // only the whole device counts flushes
	}
	data, err := os.ReadFile(device + "/stat")
	if err != nil {
		return 0, err
	}
	const flushColumn = 15 // see Documentation/block/stat.rst in Linux 5.5 or later
	columns := strings.Fields(string(data))
	if len(columns) <= flushColumn {
		return 0, fmt.Errorf("%s does not count flushes", device)
	}
	return strconv.ParseFloat(columns[flushColumn], 64)
}

// ProbeDisk writes and syncs pages of a file in dir for the given time, and returns the median duration of a write.
func ProbeDisk(dir string, length time.Duration) (time.Duration, error) {
	const pages, pageBytes = 256, 4096
	file, err := os.OpenFile(filepath.Join(dir, "probe"), os.O_CREATE|os.O_WRONLY, 0o644)
	if err != nil {
		return 0, err
	}
	defer file.Close()

	// Allocate all pages first, so that the measured syncs write no metadata.
	content := bytes.Repeat([]byte{0xa5}, pages*pageBytes)
	_, err = file.Write(content)
	if err := errors.Join(err, file.Sync()); err != nil {
		return 0, err
	}
	var durations []time.Duration
	for end := time.Now().Add(length); len(durations) == 0 || time.Now().Before(end); {
		start := time.Now()
		_, err := file.WriteAt(content[:pageBytes], int64(len(durations)%pages*pageBytes))
		if err := errors.Join(err, unix.Fdatasync(int(file.Fd()))); err != nil {
			return 0, err
		}
		durations = append(durations, time.Since(start))
	}
	return report.Quantile(durations, 0.5), nil
}
