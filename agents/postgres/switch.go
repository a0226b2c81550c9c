package postgres

import (
	"cmp"
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard"
)

// The switch to staged data
//
// A switch renames several directories, so a crash can interrupt it. Each of its three parts can be repeated, and ends
// with an update of the state:
//
//  1. Stop the server. The copy becomes partial, so that nothing starts it again, and state.KeepAs is set.
//  2. Rename the present data to data.cairn-kept-TIME. The copy becomes absent.
//  3. Rename the staged data, if it is complete. The copy becomes whole, and has the new lineage.

// keptParameters let an operator start data that was set aside, without any effect on the shard or on its archive.
var keptParameters = map[string]string{
	"archive_mode": "off", "restore_command": "", "primary_conninfo": "", "synchronous_standby_names": "",
	"cairn.lease_file": "", "recovery_min_apply_delay": "0", "max_logical_replication_workers": "0",
}

// Switch implements shard.Replacer.
func (a *Agent) Switch(ctx context.Context, id shard.ID, e shard.Epoch, l shard.Lineage) error {
	if in, err := a.instance(id); err != nil || in.state.Load().Lineage == l.ID {
		return err
	}
	return a.call(ctx, id, e, func(ctx context.Context, in *instance) error {
		in.replacer.mu.Lock()
		defer in.replacer.mu.Unlock()
		if in.state.Load().Lineage == l.ID {
			return nil
		}
		if err := in.replacer.stop(ctx); err != nil {
			return err
		}
		return in.switchLineage(ctx, e, l)
	})
}

// stagedData returns the server on the staged data.
func (in *instance) stagedData() server {
	staged := in.server.at(in.server.realPath() + stagedSuffix)
	staged.log = filepath.Join(in.dir, "staged.log")
	return staged
}

// switchLineage does the work of Switch. in.calls and in.replacer.mu are held.
func (in *instance) switchLineage(ctx context.Context, e shard.Epoch, l shard.Lineage) error {
	in.stopTask()
	staged, st := in.stagedData(), in.state.Load()
	// An earlier call may have been interrupted after its last rename.
	installed := st.Staged.Complete && st.Phase == absent && st.KeepAs != "" && !exists(staged.data) &&
		in.server.systemID() != 0
	install := l.Prepared && st.Staged.Replacement == l.ID && st.Staged.Complete &&
		(installed || staged.systemID() != 0)
	linked := install && st.Staged.Linked
	if err := in.reclaimData(ctx); err != nil {
		return err
	}
	if st.Phase != absent && st.Phase != empty || installed && !install {
		if err := in.setDataAside(ctx, e, linked); err != nil {
			return err
		}
	}
	if install && !installed {
		if err := in.installStaged(staged); err != nil {
			return err
		}
	} else if !install && st.Staged.Replacement != 0 {
		if err := in.discardStaged(ctx); err != nil {
			return err
		}
	}
	if linked {
		if err := in.removeLinkedData(); err != nil {
			return err
		}
	}
	in.forgetServer()
	in.log.Info("switching to new data", "lineage", l.ID, "prepared", install)
	return in.update(func(s *state) {
		next := state{
			Epoch:       e,
			Lineage:     l.ID,
			Staged:      s.Staged,
			Paused:      s.Paused,
			Tablespaces: s.Tablespaces,
			Adopted:     s.Adopted,
			ConfigFile:  s.ConfigFile,
			HBAFile:     s.HBAFile,
			Addresses:   s.Addresses,
			Sockets:     s.Sockets,
		}
		if install {
			next.Phase, next.SystemID, next.Staged = whole, in.server.systemID(), staging{}
			next.Restored = s.Staged.Restore.Backup != ""
		}
		*s = next
	})
}

// setDataAside stops the server, and renames its data directory and tablespaces. Only an operator deletes them,
// unless they are linked with the staged data.
func (in *instance) setDataAside(ctx context.Context, e shard.Epoch, linked bool) error {
	// The shard is down until the switch has ended, so it does not wait for the last checkpoint of a standby.
	if err := errors.Join(in.killPrimary(ctx), in.server.kill(ctx)); err != nil {
		return err
	}
	err := in.update(func(s *state) {
		if linked {
			s.KeepAs = oldSuffix
		} else if s.Phase != partial || s.KeepAs == "" {
			s.KeepAs = keptSuffix()
		}
		s.Phase, s.Epoch = partial, e
	})
	if err != nil {
		return err
	}
	if dir, suffix := in.server.realPath(), in.state.Load().KeepAs; !isEmpty(dir) {
		if err := in.server.appendParameters(keptParameters); err != nil { // the data may be damaged
			in.log.Warn("cannot change the settings of the former data", "error", err)
		}
		if err := in.vacateTablespaces(suffix); err != nil {
			return err
		}
		if err := errors.Join(os.Rename(dir, dir+suffix), platform.SyncDir(filepath.Dir(dir))); err != nil {
			return err
		}
	} else if err := in.removeOwned(isVersionDir); err != nil { // they are useless without their data directory
		return err
	}
	return in.update(func(s *state) { s.Phase = absent })
}

// appendParameters overrides parameters in postgresql.auto.conf.
func (s server) appendParameters(p map[string]string) error {
	old, err := os.ReadFile(s.path("postgresql.auto.conf"))
	if err == nil {
		_, err = writeFile(s.path("postgresql.auto.conf"), string(old)+formatParameters(p))
	}
	return err
}

// installStaged moves the staged data to the place of the data directory, which must be missing or empty.
func (in *instance) installStaged(staged server) error {
	err := in.update(func(s *state) { s.Phase, s.KeepAs = absent, cmp.Or(s.KeepAs, keptSuffix()) })
	if err != nil {
		return err
	}
	if err := errors.Join(staged.markStandby(), in.installTablespaces(staged, stagedSuffix)); err != nil {
		return err
	}
	dir := in.server.realPath()
	_ = os.Remove(dir) // succeeds only if it is empty
	return errors.Join(os.Rename(staged.data, dir), platform.SyncDir(filepath.Dir(dir)))
}

// forgetServer clears what the agent has observed of the former data, and reports where that data is.
func (in *instance) forgetServer() {
	in.files.Lock()
	in.role, in.written = nil, nil
	in.files.Unlock()
	in.lastStart, in.clones = time.Time{}, cloneAttempts{}
	suffix := in.state.Load().KeepAs
	dir := in.server.realPath() + suffix
	in.mu.Lock()
	defer in.mu.Unlock()
	in.observed, in.warnings = observation{healthyAt: time.Now()}, map[topic]string{}
	if suffix != "" && suffix != oldSuffix {
		in.observed.SetAside, in.observed.setAsideDir = "the former data is in "+dir, dir
	}
}

// discardStaged gives up the staged data. It deletes the files in the background, because the shard may be waiting for
// this copy. in.replacer.mu is held.
func (in *instance) discardStaged(ctx context.Context) error {
	if err := in.reclaimData(ctx); err != nil {
		return err
	}
	err := in.update(func(s *state) { s.Staged = staging{Replacement: s.Staged.Replacement, Discarded: true} })
	if err != nil { // the staged data may have filled the disk
		return errors.Join(err, in.removeStaged(ctx))
	}
	in.replacer.start(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), stopTimeout) // a dry run must not end this task
		defer cancel()
		err := in.removeStaged(ctx)
		if err == nil {
			err = in.update(func(s *state) { s.Staged = staging{} })
		}
		if err != nil {
			in.log.Warn("cannot delete the staged data", "path", in.stagedData().data, "error", err)
		}
	})
	return nil
}

// removeStaged deletes the staged data and its tablespaces.
func (in *instance) removeStaged(ctx context.Context) error {
	staged := in.stagedData()
	if err := staged.kill(ctx); err != nil {
		return err
	}
	_ = os.Chmod(staged.path("pg_tblspc"), 0o700) // an interrupted restore leaves it read-only
	// A tablespace is staged directly in its location if the present data does not use that version directory.
	present := append(in.server.tablespaceDirs(), in.state.Load().ownedDirs()...)
	for _, dir := range staged.tablespaceDirs() {
		if !strings.HasSuffix(filepath.Dir(dir), stagedSuffix) && !slices.Contains(present, dir) &&
			!staged.sharesTablespace(dir) {
			if err := os.RemoveAll(dir); err != nil {
				return err
			}
		}
	}
	return in.removeSibling(stagedSuffix)
}

// tidyStaged ends what a previous agent has left unfinished: a server on the staged data, or the deletion of that data.
func (in *instance) tidyStaged(ctx context.Context) error {
	in.replacer.mu.Lock()
	defer in.replacer.mu.Unlock()
	if err := in.removeCheckData(ctx); err != nil {
		return err
	}
	switch staged := in.state.Load().Staged; {
	case staged.Discarded:
		return in.discardStaged(ctx)
	case staged.Replacement != 0:
		return errors.Join(in.stagedData().kill(ctx), in.reclaimData(ctx))
	}
	return nil
}
