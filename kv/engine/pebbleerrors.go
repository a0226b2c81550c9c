package engine

import (
	"errors"
	"fmt"
	"strings"
	"syscall"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/cairndb/cairn/internal/base"
)

// ErrClosed is returned by every call to a closed engine. If a fatal error stopped the engine, the returned error also
// wraps the fatal error.
var ErrClosed = errors.New("the store is closed")

// ErrNewerFormat is returned on opening a store that was written by a newer version of Cairn.
var ErrNewerFormat = errors.New("the store was written by a newer version of cairn: use that version")

var errDiskFull = errors.New("the disk is full: free disk space and restart the node; acknowledged writes are safe")

// openError adds advice for the operator to an error from opening a store.
func openError(dir string, err error) error {
	if isNewerFormat(err) {
		return fmt.Errorf("%w (%w)", ErrNewerFormat, err)
	}
	return wrap(dir, err)
}

func isNewerFormat(err error) bool {
	return err != nil && strings.Contains(err.Error(), "unknown format major version")
}

// markCorruption converts an error of pebble.Open to a *base.Corruption if its cause is the content of the directory.
// Pebble itself marks only some such errors as corruption. An error of the operating system may be transient, so it is
// left as it is, unless it reports a missing file.
func markCorruption(dir string, err error) error {
	_, system := errors.AsType[syscall.Errno](err)
	if err == nil || system && !isAbsent(err) || isNewerFormat(err) || errors.Is(err, pebble.ErrDBDoesNotExist) {
		return err
	}
	return &base.Corruption{Where: dir, Cause: err}
}

// wrap converts an error of Pebble. Corruption becomes a *base.Corruption, and a full disk becomes an error that tells
// the operator what to do. wrap is cheap if err is nil.
func wrap(where string, err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, pebble.ErrNotFound):
		return ErrNotFound
	}
	return translate(where, err)
}

func translate(where string, err error) error {
	var damage *base.Corruption
	switch {
	case errors.As(err, &damage), errors.Is(err, errDiskFull):
		return err
	case pebble.IsCorruptionError(err):
		return &base.Corruption{Where: where, Cause: err}
	case vfs.IsNoSpaceError(err):
		return fmt.Errorf("%w (%w)", errDiskFull, err)
	}
	return err
}

// listener handles errors of background work. Pebble would retry a failed flush immediately and endlessly, for instance
// on a full disk. Instead the engine stops, and the goroutine that hit the error blocks. Corruption found by a read is
// also returned to the reader.
func (p *Pebble) listener() *pebble.EventListener {
	return &pebble.EventListener{
		BackgroundError: p.onBackgroundError,
		FlushEnd: func(pebble.FlushInfo) {
			p.hasFlushed.Store(true)
			p.signalLevelsChanged()
		},
		CompactionEnd: func(pebble.CompactionInfo) { p.signalLevelsChanged() },
		TableIngested: func(pebble.TableIngestInfo) { p.signalLevelsChanged() },
		DataCorruption: func(info pebble.DataCorruptionInfo) {
			p.fail(&base.Corruption{Where: info.Path, Cause: info.Details})
		},
	}
}

// onBackgroundError handles an error of Pebble's background work. Pebble retries compactions that were cancelled by an
// ingestion or for lack of space, so these are not failures.
func (p *Pebble) onBackgroundError(err error) {
	if !errors.Is(err, pebble.ErrCancelledCompaction) && !errors.Is(err, ErrNoSpace) {
		p.failAndBlock(fmt.Errorf("background work in the store: %w", err))
	}
}

// fail stops the engine and reports the error to OnFatal.
func (p *Pebble) fail(err error) {
	if isAbsent(err) && p.lifecycle.running() {
		err = fmt.Errorf("%w: %w", ErrFileGone, err)
	}
	p.lifecycle.fail(wrap("store", err))
}

// failAndBlock calls fail and blocks forever. It is for callbacks from which Pebble does not accept an error.
func (p *Pebble) failAndBlock(err error) {
	p.fail(err)
	select {}
}

// stopIfOpening calls failAndBlock for an error of the file system late in pebble.Open, and returns any other error.
// Open starts background work once it has flushed the WAL of the previous run. If it then fails, it frees the caches
// that this work uses, and the work panics.
func (p *Pebble) stopIfOpening(err error) error {
	if err != nil && p.opening.Load() && p.hasFlushed.Load() {
		p.failAndBlock(err)
	}
	return err
}

// pebbleLogger writes Pebble's messages to the node's log. Pebble requires that Fatalf does not return.
type pebbleLogger struct{ engine *Pebble }

func (l pebbleLogger) Infof(format string, args ...any) {
	l.engine.cfg.Logger.Debug("pebble: " + fmt.Sprintf(format, args...))
}

func (l pebbleLogger) Errorf(format string, args ...any) {
	l.engine.cfg.Logger.Error("pebble: " + fmt.Sprintf(format, args...))
}

func (l pebbleLogger) Fatalf(format string, args ...any) {
	err := &fatalError{message: fmt.Sprintf(format, args...)}
	for _, a := range args {
		if cause, ok := a.(error); ok {
			err.cause = cause
		}
	}
	l.engine.failAndBlock(err)
}

// fatalError is a fatal log message of Pebble. If an argument of the message is an error, fatalError wraps it, which
// Pebble's format strings do not.
type fatalError struct {
	message string
	cause   error
}

func (e *fatalError) Error() string { return e.message }
func (e *fatalError) Unwrap() error { return e.cause }
