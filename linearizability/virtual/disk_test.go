package virtual

import (
	"bytes"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// crashes is the number of random losses of power in a test.
const crashes = 500

func newFile(d *disk) *file {
	return &file{inode: (&kernel{}).newInode(unix.S_IFREG), disk: d, flags: unix.O_RDWR}
}

func TestLossOfPowerKeepsSyncedDataAndAPrefixOfAppends(t *testing.T) {
	synced, appended := bytes.Repeat([]byte("s"), 5000), bytes.Repeat([]byte("a"), 3000)
	sizes := make(map[int]bool)
	for range crashes {
		d := &disk{}
		f := newFile(d)
		f.write(synced)
		d.sync(f.inode, time.Nanosecond)
		f.write(appended)
		f.write(appended)
		written := bytes.Clone(f.inode.data)
		d.loseUnsynced()
		if got := f.inode.data; len(got) < len(synced) || !bytes.HasPrefix(written, got) {
			t.Fatalf("got %d bytes that are no prefix, or lack some of the %d synced ones", len(got), len(synced))
		}
		sizes[len(f.inode.data)] = true
	}
	if len(sizes) < 5 || !sizes[len(synced)] {
		t.Errorf("got the sizes %v, want the synced one and torn writes", sizes)
	}
}

func TestLossOfPowerUndoesOverwritesByPage(t *testing.T) {
	outcomes := make(map[string]bool)
	for range crashes {
		d := &disk{}
		f := newFile(d)
		f.write(bytes.Repeat([]byte("o"), 2*pageBytes))
		d.sync(f.inode, time.Nanosecond)
		f.writeAt(bytes.Repeat([]byte("n"), 2*pageBytes), 0)
		d.loseUnsynced()
		outcomes[string([]byte{f.inode.data[0], f.inode.data[pageBytes]})] = true
	}
	if len(outcomes) != 4 {
		t.Errorf("got the pages %v, want all four combinations of old and new", outcomes)
	}
}

func TestRenameIsAtomicButDurableOnlyAfterASyncOfTheDirectory(t *testing.T) {
	for _, syncDirectory := range []bool{false, true} {
		replaced := make(map[bool]bool)
		for range crashes {
			k, d := &kernel{}, &disk{}
			dir, old, next := k.newInode(unix.S_IFDIR), k.newInode(unix.S_IFREG), k.newInode(unix.S_IFREG)
			dirEntry{dir, "state", old}.set()
			d.link(dirEntry{dir, "state.new", next})
			d.sync(next, time.Nanosecond)
			d.link(dirEntry{dir, "state", next}, dirEntry{dir, "state.new", nil})
			if syncDirectory {
				d.sync(dir, time.Nanosecond)
			}
			d.loseUnsynced()
			if dir.entries["state"] == nil || dir.entries["state"] == dir.entries["state.new"] {
				t.Fatalf("got half of a rename: %v", dir.entries)
			}
			replaced[dir.entries["state"] == next] = true
		}
		if !replaced[true] || replaced[false] == syncDirectory {
			t.Errorf("sync of the directory %t: the rename survives %v", syncDirectory, replaced)
		}
	}
}
