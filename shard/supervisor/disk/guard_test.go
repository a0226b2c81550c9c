package disk

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestFastWriterIsStoppedWithHalfOfReserveLeft(t *testing.T) {
	const bytesPerNanosecond = 5
	for size := uint64(128 << 20); size < 1<<40; size += size / 3 {
		synctest.Test(t, func(t *testing.T) {
			start, free := time.Now(), size
			dir := Guard(t.Context(), func() []Space {
				free = size - min(size, bytesPerNanosecond*uint64(time.Since(start)))
				return []Space{{Dir: "staged", Free: free, Reserve: Reserve(size)}}
			})
			if reserve := Reserve(size); dir == "" || free < reserve/2 || free >= reserve {
				t.Errorf("disk of %d MiB: got %q with %d MiB free, want the directory with %d to %d MiB",
					size>>20, dir, free>>20, reserve>>21, reserve>>20)
			}
		})
	}
}
