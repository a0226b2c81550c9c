package platform

import (
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"syscall"
	"testing"
)

func TestFileOfAnotherUserKeepsGroup(t *testing.T) {
	const nobody = 65534
	dir := t.TempDir()
	path := filepath.Join(dir, "db.yaml")
	if err := os.WriteFile(path, nil, 0o660); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(os.Chown(path, nobody-1, os.Getgid()), os.Chown(dir, nobody, nobody)); err != nil {
		t.Skipf("needs root: %v", err)
	}
	// With the setgid bit, new files get the directory's group.
	if err := errors.Join(os.Chmod(filepath.Dir(dir), 0o755), os.Chmod(dir, 0o755|os.ModeSetgid)); err != nil {
		t.Fatal(err)
	}
	runtime.LockOSThread() // Setfsuid changes only this thread
	defer runtime.UnlockOSThread()
	if err := syscall.Setfsuid(nobody); err != nil {
		t.Skipf("cannot change the user: %v", err)
	}
	_, unreachable := os.Stat(path)
	err := errors.Join(ReplaceFile(path, []byte("x: 1")), syscall.Setfsuid(os.Getuid()))
	if unreachable != nil {
		t.Skipf("the temporary directory is private: %v", unreachable)
	}
	info, statErr := os.Stat(path)
	if err = errors.Join(err, statErr); err != nil {
		t.Fatal(err)
	}
	if got := int(info.Sys().(*syscall.Stat_t).Gid); got != os.Getgid() {
		t.Errorf("got group %d, want %d", got, os.Getgid())
	}
}
