package supervisor

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard"
)

// Data that was set aside lies in DIRECTORY/kept/SHARD-TIME. Such a directory appears only when it is complete.
const keptTimeLayout = "20060102T150405.000Z"

// SetAside implements shard.Keeper. It lets the server save what it has in memory, unless the server does not answer.
func (s *Storage) SetAside(ctx context.Context, id shard.ID, _ []byte) error {
	return s.call(ctx, id, anyEpoch, func(m *managedCopy) error {
		m.endRole()
		return m.setAside(ctx)
	})
}

// ListKept implements shard.Keeper.
func (s *Storage) ListKept(context.Context) (all []shard.Kept, _ error) {
	entries, err := os.ReadDir(s.cfg.keptDir())
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	for _, e := range entries {
		number, stamp, _ := strings.Cut(e.Name(), "-")
		id, numberErr := strconv.ParseUint(number, 10, 32)
		since, timeErr := time.Parse(keptTimeLayout, stamp)
		if numberErr != nil || timeErr != nil {
			continue
		}
		dir := filepath.Join(s.cfg.keptDir(), e.Name())
		kept := shard.Kept{Name: e.Name(), Shard: shard.ID(id), Location: dir, Bytes: sizeOf(dir), Since: since}
		all = append(all, kept)
	}
	return all, nil
}

// DeleteKept implements shard.Keeper.
func (s *Storage) DeleteKept(ctx context.Context, name string) error {
	all, err := s.ListKept(ctx)
	i := slices.IndexFunc(all, func(k shard.Kept) bool { return k.Name == name })
	if i < 0 {
		return err
	}
	return os.RemoveAll(all[i].Location)
}

// setAside stops the server, and moves its data out of the way. The copy has no task.
func (m *managedCopy) setAside(ctx context.Context) error {
	v := m.view.Load()
	if !v.ledger.Exists {
		return nil
	}
	if v.running() && v.process.State().IsSuspended() || v.ledger.New {
		if err := m.kill(ctx); err != nil {
			return err
		}
	}
	if err := m.stop(ctx); err != nil {
		return fmt.Errorf("the server has not saved its data and exited yet, see %s: %w", m.logFile, err)
	}
	if !IsEmpty(m.server.DataDir) {
		if _, err := m.keep(m.server.DataDir); err != nil {
			return err
		}
	}
	return m.forget(ledger{Epoch: v.ledger.Epoch, Led: v.ledger.Led, Paused: v.ledger.Paused})
}

// setRecordsAside is Server.SetAside.
func (m *managedCopy) setRecordsAside(what string, save func(dir string) error) error {
	scratch := filepath.Join(m.server.Dir, "keeping")
	if err := errors.Join(os.RemoveAll(scratch), os.Mkdir(scratch, 0o700)); err != nil {
		return err
	}
	if err := errors.Join(save(scratch), platform.SyncDir(scratch)); err != nil {
		return errors.Join(err, os.RemoveAll(scratch))
	}
	dir, err := m.keep(scratch)
	if err != nil {
		return err
	}
	defer m.notify()
	return m.record(func(l *ledger) { l.SetAside = fmt.Sprintf("%s: see %s", what, dir) })
}

// keep moves a directory to the kept data, and returns its new path.
func (m *managedCopy) keep(from string) (string, error) {
	if err := platform.MkdirAll(m.cfg.keptDir(), 0o700); err != nil {
		return "", err
	}
	to := filepath.Join(m.cfg.keptDir(), fmt.Sprintf("%d-%s", m.id, time.Now().UTC().Format(keptTimeLayout)))
	if err := os.Rename(from, to); err != nil {
		return "", err
	}
	m.log.Warn("set data aside", "path", to)
	return to, errors.Join(platform.SyncDir(m.cfg.keptDir()), platform.SyncDir(m.server.Dir))
}

// sizeOf returns the size of the files below a directory, as far as they can be read.
func sizeOf(dir string) (bytes int64) {
	_ = filepath.Walk(dir, func(_ string, info fs.FileInfo, err error) error {
		if err == nil && !info.IsDir() {
			bytes += info.Size()
		}
		return nil
	})
	return bytes
}

func (c *Config) keptDir() string { return filepath.Join(c.Directory, "kept") }
