//go:build unix

package platform

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

// This file lets root work in directories that other users control. Such a user can replace any entry by a link to a
// file of the system, between any two system calls. So each step is taken relative to an open directory.

// ErrForeignLink means that a path leads through a symbolic link that a user other than root could have placed.
var ErrForeignLink = errors.New("root does not follow a symbolic link that another user controls")

// maxLinks bounds the symbolic links in one path, like the kernel.
const maxLinks = 40

// OpenDirAsRoot opens a directory, and creates it and its parents if they are missing. It never creates the target of a
// symbolic link, which may be on a volume that is not mounted.
func OpenDirAsRoot(path string) (*os.File, error) {
	path, err := filepath.Abs(path)
	if err != nil {
		return nil, err
	}
	w := walk{dir: unix.AT_FDCWD}
	if err := w.follow(path, true /* create */); err != nil {
		_ = unix.Close(w.dir)
		return nil, &os.PathError{Op: "open", Path: path, Err: err}
	}
	return os.NewFile(uintptr(w.dir), path), nil
}

// OpenLog opens a file for appending, and creates it if it is missing. It refuses a link, whether hard or symbolic.
func OpenLog(path string) (*os.File, error) {
	openDir := os.Open
	if os.Geteuid() == 0 {
		openDir = OpenDirAsRoot
	}
	dir, err := openDir(filepath.Dir(path))
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	// Without O_NONBLOCK, a named pipe would wait for a reader.
	const flags = unix.O_WRONLY | unix.O_CREAT | unix.O_APPEND | unix.O_NOFOLLOW | unix.O_NONBLOCK | unix.O_CLOEXEC
	fd, err := unix.Openat(int(dir.Fd()), filepath.Base(path), flags, 0o644)
	if err != nil {
		return nil, &os.PathError{Op: "open", Path: path, Err: err}
	}
	var file unix.Stat_t
	if unix.Fstat(fd, &file) != nil || file.Mode&unix.S_IFMT != unix.S_IFREG || file.Nlink > 1 {
		return nil, errors.Join(fmt.Errorf("%s is not a plain file with one name: move it away", path), unix.Close(fd))
	}
	return os.NewFile(uintptr(fd), path), nil
}

// walk resolves a path one name at a time.
type walk struct {
	dir     int  // the open directory that it has reached
	foreign bool // another user can change one of the directories so far
	links   int
}

func (w *walk) follow(path string, create bool) error {
	names := strings.FieldsFunc(path, func(r rune) bool { return r == '/' })
	if filepath.IsAbs(path) {
		names = append([]string{"/"}, names...)
	}
	for _, name := range names {
		var entry unix.Stat_t
		err := unix.Fstatat(w.dir, name, &entry, unix.AT_SYMLINK_NOFOLLOW)
		if errors.Is(err, unix.ENOENT) && create {
			if err = unix.Mkdirat(w.dir, name, 0o755); errors.Is(err, unix.EEXIST) { // another process was faster
				err = nil
			}
		}
		switch {
		case err != nil:
		case entry.Mode&unix.S_IFMT != unix.S_IFLNK:
			err = w.enter(name)
		case w.foreign || entry.Uid != 0 || entry.Nlink > 1:
			err = ErrForeignLink
		default:
			err = w.followLink(name)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (w *walk) enter(name string) error {
	next, err := unix.Openat(w.dir, name, unix.O_RDONLY|unix.O_DIRECTORY|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err != nil {
		return err
	}
	_ = unix.Close(w.dir) // it fails for AT_FDCWD
	w.dir = next
	var dir unix.Stat_t
	err = unix.Fstat(next, &dir)
	isShared := dir.Mode&0o022 != 0 && dir.Mode&unix.S_ISVTX == 0 // in /tmp, only its owner can replace an entry
	w.foreign = w.foreign || dir.Uid != 0 || isShared
	return err
}

func (w *walk) followLink(name string) error {
	w.links++
	if w.links > maxLinks {
		return unix.ELOOP
	}
	target := make([]byte, unix.PathMax)
	n, err := unix.Readlinkat(w.dir, name, target)
	if err != nil {
		return err
	}
	return w.follow(string(target[:n]), false /* create */)
}
