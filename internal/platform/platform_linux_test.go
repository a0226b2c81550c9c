package platform

import (
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"syscall"
	"testing"
	"time"
)

func TestFileOfAnotherUserKeepsGroup(t *testing.T) {
	const nobody = 65534
	dir := t.TempDir()
	path := filepath.Join(dir, "db.yaml")
	if err := os.WriteFile(path, nil, 0o660); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(os.Chown(path, nobody-1, os.Getgid()), os.Chown(dir, nobody, nobody)); err != nil {
		t.Skipf("SKIPPED: needs root: %v", err)
	}
	// With the setgid bit, new files get the directory's group.
	if err := errors.Join(os.Chmod(filepath.Dir(dir), 0o755), os.Chmod(dir, 0o755|os.ModeSetgid)); err != nil {
		t.Fatal(err)
	}
	runtime.LockOSThread() // Setfsuid changes only this thread
	defer runtime.UnlockOSThread()
	if err := syscall.Setfsuid(nobody); err != nil {
		t.Skipf("SKIPPED: cannot change the user: %v", err)
	}
	_, unreachable := os.Stat(path)
	err := errors.Join(ReplaceFile(path, []byte("x: 1")), syscall.Setfsuid(os.Getuid()))
	if unreachable != nil {
		t.Skipf("SKIPPED: the temporary directory is private: %v", unreachable)
	}
	info, statErr := os.Stat(path)
	if err = errors.Join(err, statErr); err != nil {
		t.Fatal(err)
	}
	if got := int(info.Sys().(*syscall.Stat_t).Gid); got != os.Getgid() {
		t.Errorf("got group %d, want %d", got, os.Getgid())
	}
}

func createFile(t *testing.T) (*os.File, os.FileInfo) {
	t.Helper()
	file, err := os.Create(filepath.Join(t.TempDir(), "log"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = file.Close() })
	info, err := os.Stat(file.Name())
	if err != nil {
		t.Fatal(err)
	}
	return file, info
}

func TestKnownSameFile(t *testing.T) {
	file, info := createFile(t)
	other, _ := createFile(t)
	for path, want := range map[string]bool{file.Name(): true, other.Name(): false, file.Name() + ".missing": false} {
		if got := KnownSameFile(path, info); got != want {
			t.Errorf("%s: got %t, want %t", path, got, want)
		}
	}
	if KnownSameFile(file.Name(), nil) {
		t.Error("got true for an unknown file, want false")
	}
}

// Writes within one tick of the kernel share a modification time, unless someone has asked for that time in between.
func TestKnownSameFileCausesNoInodeUpdate(t *testing.T) {
	file, info := createFile(t)
	for range 100 {
		_, firstErr := file.WriteAt([]byte{1}, 0)
		KnownSameFile(file.Name(), info)
		between := time.Now()
		_, secondErr := file.WriteAt([]byte{2}, 0)
		after, err := file.Stat()
		if err := errors.Join(firstErr, secondErr, err); err != nil {
			t.Fatal(err)
		}
		if after.ModTime().Before(between) {
			return
		}
	}
	t.Error("each write after a check has set a new modification time, want most to keep the old one")
}
