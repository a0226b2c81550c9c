package main

import (
	"archive/tar"
	"archive/zip"
	"errors"
	"io"
	"io/fs"
	"path"
	"testing/fstest"
	"time"

	"github.com/klauspost/compress/gzip"
)

// tree is a file system in memory. Unlike a directory, it inherits no times or owners from the build machine.
type tree fstest.MapFS

type file = fstest.MapFile

// withDate returns a copy of the tree that includes all parent directories, and in which every entry has date as its
// modification time.
func (t tree) withDate(date time.Time) tree {
	dated := tree{}
	for name, f := range t {
		dated[name] = &file{Data: f.Data, Mode: f.Mode, Sys: f.Sys, ModTime: date}
		for dir := path.Dir(name); dir != "." && t[dir] == nil; dir = path.Dir(dir) {
			dated[dir] = &file{Mode: fs.ModeDir | 0o755, ModTime: date}
		}
	}
	return dated
}

// Open implements fs.FS.
func (t tree) Open(name string) (fs.File, error) {
	return fstest.MapFS(t).Open(name)
}

func (t tree) writeTarGzip(w io.Writer) error {
	compressor := newGzipWriter(w)
	archive := tar.NewWriter(compressor)
	return errors.Join(archive.AddFS(t), archive.Close(), compressor.Close())
}

func (t tree) writeZip(w io.Writer) error {
	archive := zip.NewWriter(w)
	return errors.Join(archive.AddFS(t), archive.Close())
}

// newGzipWriter returns a compressor whose header has no time.
func newGzipWriter(w io.Writer) *gzip.Writer {
	compressor := gzip.NewWriter(w)
	compressor.ModTime = time.Unix(0, 0)
	return compressor
}
