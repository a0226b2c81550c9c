package wal

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// editor decides how a new log differs from the former one.
type editor interface {
	// edit returns the data that a record has in the new log.
	edit(record) ([]byte, error)
	// finish may append records to the new log. isTorn reports that the former log ends with a damaged record, which
	// the new one lacks.
	finish(out *encoder, isTorn bool) error
}

// replaceLog replaces the log of a stopped member by an edited copy. After a crash, Repair leaves one of them.
func replaceLog(dir string, e editor) error {
	log := filepath.Join(dir, logDir)
	next, former := log+datadir.ScratchSuffix, log+datadir.OldSuffix
	if err := copyLog(log, next, e); err != nil {
		return errors.Join(err, datadir.RemoveScratch(next))
	}
	if err := rename(log, former); err != nil {
		return err
	}
	if err := rename(next, log); err != nil {
		return err
	}
	return datadir.RemoveScratch(former)
}

// Repair cleans up after an interruption of Recover or Readdress, which may have left the member without its log. dir
// is the directory "member" of an etcd that does not run.
func Repair(dir string) error {
	log := filepath.Join(dir, logDir)
	next, former := log+datadir.ScratchSuffix, log+datadir.OldSuffix
	if !disk.Exists(log) && disk.Exists(former) {
		if err := rename(former, log); err != nil {
			return err
		}
	}
	if _, err := os.Stat(log); errors.Is(err, os.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	return errors.Join(datadir.RemoveScratch(next), datadir.RemoveScratch(former))
}

func rename(from, to string) error {
	if err := os.Rename(from, to); err != nil {
		return err
	}
	return disk.SyncDir(filepath.Dir(to))
}

// copyLog writes the new log durably.
func copyLog(from, to string, e editor) error {
	files, err := segments(from)
	if err := errors.Join(err, disk.MkdirAll(to)); err != nil {
		return err
	}
	c := copier{editor: e}
	for i, file := range files {
		if err := c.copySegment(file, filepath.Join(to, filepath.Base(file)), i == len(files)-1); err != nil {
			return fmt.Errorf("%s: %w", file, err)
		}
	}
	return disk.SyncDir(to)
}

// copier carries the checksum from one segment to the next.
type copier struct {
	editor  editor
	encoder encoder
}

func (c *copier) copySegment(from, to string, isLast bool) error {
	in, err := os.Open(from)
	if err != nil {
		return err
	}
	defer in.Close()
	out, err := os.OpenFile(to, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	buffer := bufio.NewWriter(out)
	c.encoder.out = buffer
	err = c.copyRecords(&decoder{in: bufio.NewReader(in)})
	if isTorn := errors.Is(err, errDamaged); isLast && (err == nil || isTorn) {
		err = c.editor.finish(&c.encoder, isTorn)
	}
	return errors.Join(err, buffer.Flush(), out.Sync(), out.Close())
}

func (c *copier) copyRecords(d *decoder) error {
	for {
		r, err := d.next()
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		data, err := c.editor.edit(r)
		if err != nil {
			return err
		}
		if err := c.encoder.write(r.kind, data); err != nil {
			return err
		}
	}
}
