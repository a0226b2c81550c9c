package supervisor

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// This file has the part of shard.Replacer that is the same for all databases. An agent adds the method Replace, which
// builds a data directory in StagingDir.

// stagedInfix lies between the name of the data directory and the ID of a replacement.
const stagedInfix = ".cairn-staged-"

// StagingDir returns where a replacement must build its data. The path is on the disk of Server.DataDir, and need not
// exist. A server that starts on that data must report a position above zero, with an epoch of 1.
func (s *Storage) StagingDir(id shard.ID, replacement uint64) (string, error) {
	m, err := s.copyOf(id)
	if err != nil {
		return "", err
	}
	return m.stagingDir(replacement), nil
}

// CheckSwitch returns an error if Switch could not set the present data aside. Call it in shard.StepCheck.
func (s *Storage) CheckSwitch(id shard.ID) error {
	m, err := s.copyOf(id)
	if err != nil {
		return err
	}
	// Only a rename reveals a bind mount, which has the device of its parent. It fails before it looks for the file.
	dir := datadir.RealPath(m.server.DataDir)
	missing := stagedInfix + "probe"
	if err := syscall.Rename(filepath.Join(dir, missing), dir+missing); errors.Is(err, syscall.EXDEV) {
		return fmt.Errorf("%s is a mount point, so it cannot be set aside: use a directory below the mount point", dir)
	}
	return nil
}

// Discard implements shard.Replacer. The agent must first end the steps of the replacement.
func (s *Storage) Discard(_ context.Context, id shard.ID, replacement uint64) error {
	dir, err := s.StagingDir(id, replacement)
	if err != nil {
		return err
	}
	return datadir.RemoveScratch(dir)
}

// Switch implements shard.Replacer. The server saves what it has in memory before its data is set aside.
func (s *Storage) Switch(ctx context.Context, id shard.ID, e shard.Epoch, l shard.Lineage) error {
	if m, err := s.copyOf(id); err != nil || m.store.Load().Lineage == l.ID {
		return err
	}
	return s.call(ctx, id, e, func(m *managedCopy) error { return m.switchTo(ctx, e, l) })
}

// Assignment returns the arguments of the latest Lead, Confirm or Follow of a copy, and reports whether the copy still
// leads. The Copy is zero if there has been no such call since the agent has started.
func (s *Storage) Assignment(id shard.ID) (_ shard.Copy, leads bool) {
	for _, m := range s.existingCopies() {
		if v := m.view.Load(); m.id == id {
			return v.assignment, v.leads()
		}
	}
	return shard.Copy{}, false
}

func (m *managedCopy) switchTo(ctx context.Context, e shard.Epoch, l shard.Lineage) error {
	if m.view.Load().ledger.Lineage == l.ID { // an earlier call has failed only to store the ledger
		return m.save()
	}
	m.endRole()
	if m.view.Load().ledger.Switching != l.ID {
		if err := m.record(func(own *ledger) { own.accept(e) }); err != nil {
			return err
		}
		if err := m.setAside(ctx, "a restore has replaced it"); err != nil {
			return err
		}
	}
	if err := m.record(func(own *ledger) { own.beginSwitch(e, l.ID) }); err != nil {
		return err
	}
	if err := m.installStaged(l); err != nil {
		return err
	}
	hasData := m.data.HasFiles()
	if hasData {
		m.data.SetLabel(e, datadir.Unique)
	}
	return m.record(func(own *ledger) { own.endSwitch(hasData) })
}

// installStaged makes the staged data that of the copy if it was prepared in time, and deletes it otherwise.
func (m *managedCopy) installStaged(l shard.Lineage) error {
	staged := m.stagingDir(l.ID)
	if !l.Prepared || !disk.Exists(staged) {
		return datadir.RemoveScratch(staged)
	}
	if dir := datadir.RealPath(m.server.DataDir); !m.data.HasFiles() { // it may still have a label, or directories
		if _, err := m.data.Discard(datadir.RedundantAt(0)); err != nil {
			return fmt.Errorf("empty %s: %w", dir, err)
		}
	}
	return m.data.Install(staged)
}

// removeStaged deletes the data of all replacements.
func (m *managedCopy) removeStaged() error {
	parent, name := filepath.Split(datadir.RealPath(m.server.DataDir))
	entries, err := os.ReadDir(parent)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), name+stagedInfix) {
			err = errors.Join(err, datadir.RemoveScratch(filepath.Join(parent, e.Name())))
		}
	}
	return err
}

func (m *managedCopy) stagingDir(replacement uint64) string {
	return fmt.Sprint(datadir.RealPath(m.server.DataDir), stagedInfix, replacement)
}
