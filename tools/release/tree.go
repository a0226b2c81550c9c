package main

import (
	"archive/tar"
	"bytes"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"time"

	"github.com/klauspost/compress/gzip"
)

// tree is a set of files by their relative paths. It has nothing of the machine that builds it: no times, users or order.
type tree map[string]file

// file is a regular file, or a directory if its mode says so.
type file struct {
	data  []byte
	mode  fs.FileMode
	owner int // user and group; only tar uses it
}

// add adds the files of another tree below dir.
func (t tree) add(dir string, other tree) {
	for name, f := range other {
		t[path.Join(dir, name)] = f
	}
}

// read adds a file of the repository.
func (t tree) read(name, source string, mode fs.FileMode) error {
	data, err := os.ReadFile(source)
	t[name] = file{data: data, mode: mode}
	return err
}

// withDirectories returns a copy of the tree that has the parents of all files.
func (t tree) withDirectories() tree {
	all := tree{}
	for name := range t {
		for dir := path.Dir(name); dir != "."; dir = path.Dir(dir) {
			all[dir] = file{mode: fs.ModeDir | 0o755}
		}
	}
	maps.Copy(all, t)
	return all
}

// tar returns the tree as an archive in which every file has the given date.
func (t tree) tar(date time.Time) ([]byte, error) {
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	all := t.withDirectories()
	for _, name := range slices.Sorted(maps.Keys(all)) {
		f := all[name]
		if f.mode.IsDir() {
			name += "/"
		}
		if err := w.WriteHeader(&tar.Header{Name: name, Size: int64(len(f.data)), Mode: int64(f.mode.Perm()), Uid: f.owner, Gid: f.owner, ModTime: date}); err != nil {
			return nil, err
		}
		if _, err := w.Write(f.data); err != nil {
			return nil, err
		}
	}
	err := w.Close()
	return b.Bytes(), err
}

// write creates the tree's regular files in dir, and gives the date to everything in it.
func (t tree) write(dir string, date time.Time) error {
	for name, f := range t {
		name = filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
			return err
		}
		if err := os.WriteFile(name, f.data, f.mode); err != nil {
			return err
		}
	}
	return filepath.WalkDir(dir, func(name string, _ fs.DirEntry, err error) error {
		return errors.Join(err, os.Chtimes(name, date, date))
	})
}

// compress returns data in the format of gzip, without a name or a time.
func compress(data []byte) []byte {
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	w.ModTime = time.Unix(0, 0)
	_, _ = w.Write(data) // a buffer does not fail
	_ = w.Close()
	return b.Bytes()
}
