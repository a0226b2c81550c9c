package supervisor

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// This file labels, deletes and sets aside the data of the copies of a Storage.

// formerKeptDir is where version 0.4 has set data aside, under the names SHARD-TIME.
const formerKeptDir = "kept"

// positionFile has the last stored position of a volatile copy, whose own files may record none (see
// Observation.PositionLost). It is in the data directory, so that it returns to a snapshot together with the data.
const positionFile = ".cairn-position"

// SetAside implements shard.Keeper. It lets the server save what it has in memory, unless the server does not answer.
func (s *Storage) SetAside(ctx context.Context, id shard.ID, _ []byte) error {
	return s.call(ctx, id, anyEpoch, func(m *managedCopy) error {
		m.endRole()
		return m.setAside(ctx, "Cairn has asked for it")
	})
}

// ListKept implements shard.Keeper.
func (s *Storage) ListKept(ctx context.Context) (all []shard.Kept, _ error) {
	var errs []error
	for _, m := range s.allCopies() {
		kept, err := m.data.ListKept(ctx)
		all = append(all, kept...)
		errs = append(errs, err)
	}
	return all, errors.Join(errs...)
}

// DeleteKept implements shard.Keeper.
func (s *Storage) DeleteKept(_ context.Context, name string) error {
	var errs []error
	for _, m := range s.allCopies() {
		errs = append(errs, m.data.DeleteKept(name))
	}
	return errors.Join(errs...)
}

// shardsIn returns the shards of which an agent's directory has a copy, or kept data.
func shardsIn(directory string) (ids []shard.ID, _ error) {
	entries, err := os.ReadDir(directory)
	kept, _ := os.ReadDir(filepath.Join(directory, formerKeptDir)) // usually missing
	for _, e := range append(entries, kept...) {
		number, _, _ := strings.Cut(e.Name(), "-")
		if id, err := strconv.ParseUint(number, 10, 32); err == nil {
			ids = append(ids, shard.ID(id))
		}
	}
	slices.Sort(ids)
	return slices.Compact(ids), err
}

func dataDirOf(cfg *Config, s Server) *datadir.Dir {
	former := datadir.KeptPlace{Kind: "data", Parent: filepath.Join(cfg.Directory, formerKeptDir)}
	former.Prefix = fmt.Sprint(s.Shard, "-")
	return datadir.New(datadir.Config{
		Shard:     s.Shard,
		Path:      s.DataDir,
		StateDir:  s.Dir,
		Log:       s.Log,
		OtherKept: []datadir.KeptPlace{former},
	})
}

// label records what the data of the running server is worth. It leaves a volume alone that was mounted over the files
// of that server.
func (m *managedCopy) label(w datadir.Worth) {
	if e := m.view.Load().ledger.Epoch; !m.data.HasWritten(e, w) && m.data.IsFamiliar() {
		m.data.SetLabel(e, w)
	}
}

// storePosition writes the position of a volatile copy to its data directory, before the ledger gets it. A file that
// cannot be replaced is removed, because an outdated one would make the copy look rolled back.
func (m *managedCopy) storePosition(p shard.Position) {
	if !m.opts.Guarantees.Volatile || !m.data.IsFamiliar() {
		return
	}
	path := filepath.Join(m.server.DataDir, positionFile)
	if _, err := disk.WriteFile(path, fmt.Sprintln(uint64(p.Epoch), p.Offset)); err != nil {
		_ = disk.RemoveFile(path) // the server reports a disk that fails
	}
}

// checkData tells the ledger if the data directory of a stopped server was swapped or rolled back.
func (m *managedCopy) checkData() error {
	if !m.data.IsFamiliar() {
		m.log.Warn("the data directory is not the one that the last server has used", "path", m.server.DataDir)
		return m.record((*ledger).findOtherData)
	}
	var at shard.Position
	text, _ := os.ReadFile(filepath.Join(m.server.DataDir, positionFile)) // a missing file proves nothing
	if _, err := fmt.Sscan(string(text), &at.Epoch, &at.Offset); err != nil || at.Compare(m.store.Load().Reached) >= 0 {
		return nil
	}
	m.log.Warn("the data directory is older than the one that the last server has left", "path", m.server.DataDir)
	return m.record(func(l *ledger) { l.findOlderData(at) })
}

// stopIfCovered stops a server if a volume with other data was mounted over its directory. The server still works in
// the hidden directory, so a driver that sets its records aside would save the wrong files.
func (m *managedCopy) stopIfCovered(ctx context.Context) error {
	if !m.data.HasOtherData() {
		return nil
	}
	if m.view.Load().ledger.Paused {
		return m.pausedError()
	}
	m.log.Warn("other data has appeared in the directory of the running server", "path", m.server.DataDir)
	if err := m.stop(ctx); err != nil {
		return err
	}
	defer m.notify()
	return m.record(func(l *ledger) {
		l.SetAside = fmt.Sprintf("the data at %d:%d: it is hidden below the volume that was mounted on %s",
			l.Reached.Epoch, l.Reached.Offset, m.server.DataDir)
	})
}

// drop is shard.Storage.Drop.
func (m *managedCopy) drop(ctx context.Context) error {
	v := m.view.Load()
	m.endRole()
	// A copy that still leads is dropped only with its whole group. A silent server cannot show that it still leads.
	if v.leads() && !v.silence.isBlocked {
		m.label(datadir.Redundant)
	} else if v.ledger.Unverified {
		if err := m.setAside(ctx, "it may have writes that no other copy has"); err != nil {
			return err
		}
	}
	if err := m.kill(ctx); err != nil {
		return err
	}
	m.log.Info("deleting the copy", "path", m.server.Dir)
	// The data goes first, so that no later copy can find it after a crash.
	if _, err := m.data.Discard(datadir.RedundantAt(v.ledger.Epoch)); err != nil {
		return err
	}
	if err := m.removeStaged(); err != nil {
		return err
	}
	if err := m.forget(ledger{}); err != nil {
		return err
	}
	return m.data.RemoveStateFiles()
}

// setAside stops the server, and moves its data out of the way. The copy has no task.
func (m *managedCopy) setAside(ctx context.Context, reason string) error {
	v := m.view.Load()
	if v.running() && v.process.State().IsSuspended() || v.ledger.New {
		if err := m.kill(ctx); err != nil {
			return err
		}
	}
	if err := m.stop(ctx); err != nil {
		return fmt.Errorf("the server has not saved its data and exited yet, see %s: %w", m.logFile, err)
	}
	if _, err := m.data.SetAside(m.data.KeptSuffix(), reason); err != nil {
		return err
	}
	return m.forget(v.ledger.withoutData())
}

// setRecordsAside is Server.SetAside.
func (m *managedCopy) setRecordsAside(what string, save func(dir string) error) error {
	dir, err := m.data.KeepRecords(save)
	m.view.Update(func(v *view) { v.outage.cannotSave = err != nil })
	if err != nil {
		return err
	}
	defer m.notify()
	return m.record(func(l *ledger) { l.SetAside = fmt.Sprintf("%s: see %s", what, dir) })
}
