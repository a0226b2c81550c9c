package pools

import (
	"path/filepath"
	"testing"
	"testing/synctest"

	"github.com/cairndb/cairn/shard"
)

func TestDirectoriesOnOneDiskHaveOneID(t *testing.T) {
	missing := filepath.Join(t.TempDir(), "missing")
	got := Disks(map[shard.Use][]string{"data": {missing, t.TempDir()}, "wal": {t.TempDir()}, "other": {missing}})
	if data := got["data"]; len(got) != 2 || data.ID == "" || data.ID != got["wal"].ID || data.Capacity < data.Used {
		t.Errorf("got %+v, want one disk for data and wal", got)
	}
}

func TestMeterAnswersWhileDiskHangs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m Meter
		var calls int64
		resume := make(chan struct{})
		measure := func() map[shard.Use]shard.Pool {
			calls++
			if calls == 2 {
				<-resume
			}
			return map[shard.Use]shard.Pool{shard.UseData: {Used: calls}}
		}
		for i, want := range []int64{1, 1, 1, 3} {
			if i == 3 {
				close(resume)
				synctest.Wait()
			}
			if got := m.Read(measure)[shard.UseData].Used; got != want {
				t.Errorf("read %d: got measurement %d, want %d", i, got, want)
			}
		}
	})
}
