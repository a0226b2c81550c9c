package cluster

import (
	"fmt"
	"os"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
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
