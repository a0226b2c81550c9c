package replace

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/shard/supervisor/disk"
)

func TestFastRestoreIsStoppedWithHalfOfReserveLeft(t *testing.T) {
	const bytesPerNanosecond = 5
	for size := uint64(128 << 20); size < 1<<40; size += size / 3 {
		synctest.Test(t, func(t *testing.T) {
			start, free := time.Now(), size
			err := guardSpace(t.Context(), func() []diskSpace {
				free = size - min(size, bytesPerNanosecond*uint64(time.Since(start)))
				return []diskSpace{{dir: "staged", free: free, reserve: disk.Reserve(size)}}
			})
			if reserve := disk.Reserve(size); err == nil || free < reserve/2 || free >= reserve {
				t.Errorf("disk of %d MiB: got error %v with %d MiB free, want an error with %d to %d MiB",
					size>>20, err, free>>20, reserve>>21, reserve>>20)
			}
		})
	}
}
