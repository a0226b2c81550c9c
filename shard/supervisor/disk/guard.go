package disk

import (
	"context"
	"syscall"
	"time"
)

// Space describes the file system of a directory, in bytes.
type Space struct {
	Dir           string
	Free, Reserve uint64
}

// Measure returns the space of the directories that exist. reserve returns the free space that must remain on a disk of
// a given size.
func Measure(dirs []string, reserve func(size uint64) uint64) (all []Space) {
	for _, dir := range dirs {
		var disk syscall.Statfs_t
		if syscall.Statfs(dir, &disk) == nil {
			block := uint64(disk.Bsize)
			all = append(all, Space{Dir: dir, Free: disk.Bavail * block, Reserve: reserve(disk.Blocks * block)})
		}
	}
	return all
}

// CloneReserve returns the free bytes below which a clone must end. It is less than Reserve, so that a clone for which
// Cairn has found room is not ended.
func CloneReserve(size uint64) uint64 { return Reserve(size) / 2 }

// Guard returns a directory as soon as its disk has less than its reserve, or "" when ctx ends. The less space is free,
// the sooner it looks again.
func Guard(ctx context.Context, measure func() []Space) (fullDir string) {
	for {
		pause := maxGuardInterval
		for _, s := range measure() {
			if s.Free < s.Reserve {
				return s.Dir
			}
			pause = min(pause, time.Duration(s.Free/freeBytesPerMillisecond)*time.Millisecond)
		}
		select {
		case <-time.After(max(pause, time.Millisecond)):
		case <-ctx.Done():
			return ""
		}
	}
}
