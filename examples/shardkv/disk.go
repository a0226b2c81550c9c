package shardkv

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// Pebble ends the process if it cannot write its log or its manifest. So the database shows it no errors. Instead, an
// operation that has failed blocks, as it would on a hung disk. That is safe: a write whose sync has not returned is
// not acknowledged. While an operation blocks, the disk counts as failed, so the database refuses all requests, and
// Cairn moves its leaders elsewhere (see calls.go).
//
// On a full disk, the operation continues when there is space again. After any other error, it blocks until the process
// ends. So does a sync, because the kernel may have discarded the data, and would then let a second sync succeed.

// disk is a file system whose writes block instead of failing. It is safe for concurrent use.
type disk struct {
	vfs.FS
	dir       string
	onFailure func() // called whenever an operation starts to block; must not block itself

	mu        sync.Mutex
	blocked   int                     // the number of operations that keep the disk failed
	health    context.Context         // ends with the failure as its cause; replaced when blocked returns to 0
	setFailed context.CancelCauseFunc // ends health
	recovered sync.Cond               // signals that blocked is 0
}

// diskFile is a file or a directory of a disk.
type diskFile struct {
	vfs.File
	disk *disk
}

func newDisk(fs vfs.FS, dir string, onFailure func()) *disk {
	d := &disk{FS: fs, dir: dir, onFailure: onFailure}
	d.health, d.setFailed = context.WithCancelCause(context.Background())
	d.recovered.L = &d.mu
	return d
}

// Create implements vfs.FS.
func (d *disk) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	return d.openFile(func() (vfs.File, error) { return d.FS.Create(name, category) }), nil
}

// ReuseForWrite implements vfs.FS.
func (d *disk) ReuseForWrite(oldName, newName string, category vfs.DiskWriteCategory) (vfs.File, error) {
	return d.openFile(func() (vfs.File, error) { return d.FS.ReuseForWrite(oldName, newName, category) }), nil
}

// OpenDir implements vfs.FS.
func (d *disk) OpenDir(name string) (vfs.File, error) {
	f, err := d.FS.OpenDir(name)
	if err != nil { // Pebble opens directories only while it starts, and tests whether they exist
		return nil, err
	}
	return diskFile{f, d}, nil
}

// Rename implements vfs.FS.
func (d *disk) Rename(oldName, newName string) error {
	d.retry(func() error { return d.FS.Rename(oldName, newName) })
	return nil
}

// Unwrap implements vfs.FS.
func (d *disk) Unwrap() vfs.FS { return d.FS }

// Write implements vfs.File.
func (f diskFile) Write(b []byte) (written int, _ error) {
	f.disk.retry(func() error {
		n, err := f.File.Write(b[written:])
		written += n
		return err
	})
	return written, nil
}

// Sync implements vfs.File.
func (f diskFile) Sync() error {
	f.disk.check(f.File.Sync())
	return nil
}

// SyncData implements vfs.File.
func (f diskFile) SyncData() error {
	f.disk.check(f.File.SyncData())
	return nil
}

// SyncTo implements vfs.File.
func (f diskFile) SyncTo(length int64) (fullSync bool, _ error) {
	fullSync, err := f.File.SyncTo(length)
	f.disk.check(err)
	return fullSync, nil
}

// Close implements vfs.File.
func (f diskFile) Close() error {
	f.disk.check(f.File.Close())
	return nil
}

func (d *disk) openFile(open func() (vfs.File, error)) vfs.File {
	f := diskFile{disk: d}
	d.retry(func() (err error) {
		f.File, err = open()
		return err
	})
	return f
}

// retry calls an operation until it succeeds. On a full disk it waits for minFreeBytes, so that the database neither
// fails again at once, nor takes the last space from a Cairn node on the same disk.
func (d *disk) retry(operation func() error) {
	err := operation()
	if isDiskFull(err) {
		d.fail(fmt.Errorf("disk full: %w", err))
		for isDiskFull(err) {
			<-time.After(retryPause)
			if d.checkSpace() == nil {
				err = operation()
			}
		}
		defer d.resume()
	}
	d.check(err)
}

func isDiskFull(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// checkSpace returns an error if less than minFreeBytes are free.
func (d *disk) checkSpace() error {
	if usage, err := d.GetDiskUsage(d.dir); err == nil && usage.AvailBytes < minFreeBytes {
		return fmt.Errorf("disk full: %d bytes are free", usage.AvailBytes)
	}
	return nil
}

// check never returns after an error, and leaves the disk failed.
func (d *disk) check(err error) {
	if err != nil {
		d.fail(fmt.Errorf("local storage failed: %w: repair it, and restart the database", err))
		select {}
	}
}

// fail makes the disk count as failed, until a matching call of resume.
func (d *disk) fail(cause error) {
	slog.Error("storage is blocked", "error", cause)
	d.mu.Lock()
	d.blocked++
	d.setFailed(cause)
	d.mu.Unlock()
	d.onFailure()
}

func (d *disk) resume() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.blocked--
	if d.blocked == 0 {
		slog.Info("storage continues")
		d.health, d.setFailed = context.WithCancelCause(context.Background())
		d.recovered.Broadcast()
	}
}

// healthy returns a context that ends when the disk fails, with the failure as its cause.
func (d *disk) healthy() context.Context {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.health
}

// failure returns the reason why the disk counts as failed, or nil.
func (d *disk) failure() error { return context.Cause(d.healthy()) }

// awaitRecovery waits until the disk does not count as failed.
func (d *disk) awaitRecovery() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for d.blocked > 0 {
		d.recovered.Wait()
	}
}

// pebbleLogger turns Pebble's fatal errors, such as a corrupt file, into a failure of the disk.
type pebbleLogger struct{ disk *disk }

// Infof implements pebble.Logger.
func (pebbleLogger) Infof(string, ...any) {}

// Errorf implements pebble.Logger.
func (pebbleLogger) Errorf(format string, args ...any) {
	slog.Error("error in Pebble", "error", fmt.Sprintf(format, args...))
}

// Fatalf implements pebble.Logger. It never returns.
func (l pebbleLogger) Fatalf(format string, args ...any) { l.disk.check(fmt.Errorf(format, args...)) }
