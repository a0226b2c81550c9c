package datadir

import (
	"os"
	"syscall"
	"testing"

	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

func TestDataDirectoryThatIsMountPoint(t *testing.T) {
	v := newVolumes(t)
	v.data = v.path("mnt")
	v.must(os.Mkdir(v.data, 0o700))
	if err := syscall.Mount("tmpfs", v.data, "tmpfs", 0, ""); err != nil {
		t.Skip("SKIPPED: needs the right to mount:", err)
	}
	defer func() { v.must(syscall.Unmount(v.data, 0)) }()
	v.write("mnt/base/rows", "row")
	d := v.open()
	if _, err := d.Discard(RedundantAt(3)); !tasks.IsRefusal(err) || !disk.Exists(v.path("mnt/base/rows")) {
		t.Fatalf("got the error %v, want a refusal that leaves the data alone", err)
	}
	d.SetLabel(3, Redundant)
	if _, err := d.Discard(RedundantAt(3)); err != nil || !disk.IsEmpty(v.data) {
		t.Errorf("got the error %v, want redundant data to be deleted in place", err)
	}
}
