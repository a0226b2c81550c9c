package valkey

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// The append-only file
//
// After appendonly is turned on, and after each full copy, the append-only file is obsolete until the first rewrite has
// ended. Valkey acknowledges writes during that rewrite, whatever appendfsync is, and after a crash it would load the
// obsolete file. So the agent promotes no server during a first rewrite, and tells each new server which file to load.

// The files of the append-only file, below supervisor.Server.DataDir.
const (
	manifestFile = "appendonlydir/appendonly.aof.manifest"
	// firstRewriteFile receives the writes during a first rewrite, and no other rewrite creates it.
	firstRewriteFile = "appendonlydir/temp-appendonly.aof.incr"
)

// noBase is journalFiles.base if there is no append-only file.
const noBase = "none"

// journalRecord is what the agent has last seen of the append-only file.
//
// Invariant: !Journaled || ObsoleteBase == "".
type journalRecord struct {
	// Journaled reports that the file was complete.
	Journaled bool `json:"journaled,omitempty"`
	// ObsoleteBase is the base that a first rewrite was about to replace. So any other base is complete, even if the
	// machine crashes before the agent has seen the end of the rewrite.
	ObsoleteBase string `json:"obsolete_base,omitempty"`
}

// journalFiles is the state of the append-only file on the disk.
type journalFiles struct {
	base         string // the name of the file that the latest rewrite has produced, or noBase
	firstRewrite bool   // a first rewrite runs, or a crash has interrupted it
}

var (
	errJournalIncomplete = errors.New("the server cannot store writes durably until its append-only file is rewritten")
	errJournalFailed     = errors.New("the server cannot create its append-only file" + checkDisk)
)

// isComplete reports whether the files have all data of the server.
func (r journalRecord) isComplete(files journalFiles) bool {
	rewritten := r.ObsoleteBase != "" && r.ObsoleteBase != files.base
	return files.base != noBase && !files.firstRewrite && (r.Journaled || rewritten)
}

// next returns the record for a server that should have an append-only file, or has one.
func (r journalRecord) next(i info, files journalFiles) journalRecord {
	retries := i["aof_rewrite_scheduled"] == "1" && i.rewriteFailed() // only a first rewrite is retried in this way
	if i.hasIdleJournal() || i.hasJournal() && r.isComplete(files) && !retries {
		return journalRecord{Journaled: true}
	}
	return journalRecord{ObsoleteBase: files.base}
}

// chooseFile records from which file the next server starts, and reports whether that is the append-only file. Only a
// snapshot has a position, so the server loads that after an orderly stop.
func (d *driver) chooseFile(orderly bool) (loadsJournal bool, _ error) {
	base, err := d.readBase()
	if err != nil {
		return false, err
	}
	hasAllInSnapshot := orderly && d.hasFile(snapshotFile)
	files := journalFiles{base: base, firstRewrite: d.hasFile(firstRewriteFile)}
	loadsJournal = !hasAllInSnapshot && d.record.Load().isComplete(files)
	return loadsJournal, d.store(func(r *record) {
		r.FromJournal = loadsJournal || orderly && r.FromJournal
		r.journalRecord = journalRecord{Journaled: loadsJournal}
		if !loadsJournal && d.wantsJournal() {
			r.ObsoleteBase = base
		}
		if !loadsJournal { // the snapshot may be older
			r.Bookmark = bookmark{}
		}
	})
}

// trackJournal records whether the append-only file of a server with the state i is complete. In the usual states it
// does not touch the disk, which may hang.
func (d *driver) trackJournal(ctx context.Context, i info) error {
	was := d.record.Load().journalRecord
	var now journalRecord
	switch {
	case i.hasIdleJournal():
		now.Journaled = true
	case !i.hasJournal() && i["master_sync_in_progress"] == "1": // the file stays valid until the copy has been loaded
		return nil
	case i.hasJournal() || d.wantsJournal():
		// A rewrite may end at any time. In this order, its result cannot be taken for the obsolete base.
		base, err := d.readBase()
		if err != nil {
			return err
		}
		if i, err = d.local.info(ctx, "persistence"); err != nil {
			return err
		}
		now = was.next(i, journalFiles{base: base, firstRewrite: d.hasFile(firstRewriteFile)})
	}
	if now == was {
		return nil
	}
	return d.store(func(r *record) { r.journalRecord = now })
}

// awaitDurable puts the settings in force, and returns when the server stores writes as they demand.
func (d *driver) awaitDurable(ctx context.Context) error {
	return tasks.Poll(ctx, func() (bool, error) {
		if err := d.update(ctx); err != nil {
			return false, err
		}
		i, err := d.local.info(ctx, "persistence")
		if err != nil {
			return false, err
		}
		if err := d.trackJournal(ctx, i); err != nil {
			return false, err
		}
		switch {
		case d.checkJournal() == nil:
			return true, nil
		case !i.hasJournal(), i.rewriteFailed() && i["aof_rewrite_in_progress"] == "0":
			return false, errJournalFailed
		}
		d.server.Report("preparing", errJournalIncomplete.Error(), i.childProgress())
		return false, nil
	})
}

// checkJournal returns an error if the settings demand an append-only file, and that is not known to be complete.
func (d *driver) checkJournal() error {
	if d.wantsJournal() && !d.record.Load().Journaled {
		return errJournalIncomplete
	}
	return nil
}

func (d *driver) wantsJournal() bool {
	return d.machine.settings.Load().normal.parameters["appendonly"] == "yes"
}

// readBase returns journalFiles.base. Each line of the manifest has the form "file NAME seq NUMBER type LETTER".
func (d *driver) readBase() (string, error) {
	text, err := os.ReadFile(filepath.Join(d.server.DataDir, manifestFile))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", err
	}
	for line := range strings.Lines(string(text)) {
		if strings.Contains(line, " type b") {
			return strings.Fields(line)[1], nil
		}
	}
	return noBase, nil
}

func (d *driver) hasFile(name string) bool {
	return disk.Exists(filepath.Join(d.server.DataDir, name))
}

func (i info) hasJournal() bool { return i["aof_enabled"] == "1" }

// hasIdleJournal reports whether no rewrite runs or waits, so that the first one must have ended.
func (i info) hasIdleJournal() bool {
	return i.hasJournal() && i["aof_rewrite_in_progress"] == "0" && i["aof_rewrite_scheduled"] == "0"
}

func (i info) rewriteFailed() bool { return i["aof_last_bgrewrite_status"] != "ok" }
