package postgres

import (
	"cmp"
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"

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
	if m, err := a.copyOf(id); err != nil || m.local.state.Load().Lineage == l.ID {
		return err
	}
	return a.call(ctx, id, e, func(ctx context.Context, m *managedCopy) error {
		if m.local.state.Load().Lineage == l.ID {
			return nil
		}
		if err := m.replacer.switchLineage(ctx, e, l); err != nil {
			return err
		}
		m.follower.forgetClones()
		return nil
	})
}

// server returns the server on the staged data.
func (s stage) server() server {
	staged := s.local.server.at(s.local.server.realPath() + stagedSuffix)
	staged.log = filepath.Join(s.local.dir, "staged.log")
	return staged
}

// switchLineage sets the copy's data aside, and installs the staged data if that belongs to l. It runs within a call.
func (r *replacer) switchLineage(ctx context.Context, e shard.Epoch, l shard.Lineage) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.stop(ctx); err != nil {
		return err
	}
	r.local.calls.stopTask()
	staged, st := r.stage.server(), r.local.state.Load()
	// An earlier call may have been interrupted after its last rename.
	installed := st.Staged.Complete && st.Phase == absent && st.KeepAs != "" && !exists(staged.data) &&
		r.local.server.systemID() != 0
	install := l.Prepared && st.Staged.Replacement == l.ID && st.Staged.Complete &&
		(installed || staged.systemID() != 0)
	linked := install && st.Staged.Linked
	if err := r.stage.reclaimData(ctx); err != nil {
		return err
	}
	if st.Phase != absent && st.Phase != empty || installed && !install {
		if err := r.setDataAside(ctx, e, linked); err != nil {
			return err
		}
	}
	if install && !installed {
		if err := r.installStaged(staged); err != nil {
			return err
		}
	} else if !install && st.Staged.Replacement != 0 {
		if err := r.discardStaged(ctx); err != nil {
			return err
		}
	}
	if linked {
		if err := r.removeLinkedData(); err != nil {
			return err
		}
	}
	r.forgetServer()
	r.local.log.Info("switching to new data", "lineage", l.ID, "prepared", install)
	return r.local.state.update(func(s *state) {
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
			next.Phase = whole
			next.SystemID = r.local.server.systemID()
			next.Staged = staging{}
			next.Restored = s.Staged.Restore.Backup != ""
		}
		*s = next
	})
}

// setDataAside stops the server, and renames its data directory and tablespaces. Only an operator deletes them,
// unless they are linked with the staged data.
func (r *replacer) setDataAside(ctx context.Context, e shard.Epoch, linked bool) error {
	// The shard is down until the switch has ended, so it does not wait for the last checkpoint of a standby.
	if err := errors.Join(r.local.killPrimary(ctx), r.local.server.kill(ctx)); err != nil {
		return err
	}
	err := r.local.state.update(func(s *state) {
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
	if dir, suffix := r.local.server.realPath(), r.local.state.Load().KeepAs; !isEmpty(dir) {
		if err := autoConfOf(r.local.server).appendParameters(keptParameters); err != nil { // the data may be damaged
			r.local.log.Warn("cannot change the settings of the former data", "error", err)
		}
		if err := r.local.dirs.vacateTablespaces(suffix); err != nil {
			return err
		}
		if err := errors.Join(os.Rename(dir, dir+suffix), platform.SyncDir(filepath.Dir(dir))); err != nil {
			return err
		}
	} else if err := r.local.dirs.removeOwned(isVersionDir); err != nil { // they are useless without their data directory
		return err
	}
	return r.local.state.update(func(s *state) { s.Phase = absent })
}

// appendParameters overrides parameters in postgresql.auto.conf.
func (a autoConf) appendParameters(p map[string]string) error {
	old, err := os.ReadFile(a.server.path("postgresql.auto.conf"))
	if err == nil {
		_, err = writeFile(a.server.path("postgresql.auto.conf"), string(old)+formatParameters(p))
	}
	return err
}

// installStaged moves the staged data to the place of the data directory, which must be missing or empty.
func (r *replacer) installStaged(staged server) error {
	err := r.local.state.update(func(s *state) { s.Phase, s.KeepAs = absent, cmp.Or(s.KeepAs, keptSuffix()) })
	if err != nil {
		return err
	}
	if err := errors.Join(staged.markStandby(), r.local.dirs.installTablespaces(staged, stagedSuffix)); err != nil {
		return err
	}
	dir := r.local.server.realPath()
	_ = os.Remove(dir) // succeeds only if it is empty
	return errors.Join(os.Rename(staged.data, dir), platform.SyncDir(filepath.Dir(dir)))
}

// forgetServer clears what the agent has observed of the former data, and reports where that data is.
func (r *replacer) forgetServer() {
	r.local.forgetServer()
	r.local.expectRestart()
	suffix := r.local.state.Load().KeepAs
	dir := r.local.server.realPath() + suffix
	if suffix != "" && suffix != oldSuffix {
		r.local.observed.update(func(o *observation) { o.SetAside, o.setAsideDir = "the former data is in "+dir, dir })
	}
}

// discardStaged gives up the staged data. It deletes the files in the background, because the shard may be waiting for
// this copy. r.mu is held.
func (r *replacer) discardStaged(ctx context.Context) error {
	if err := r.stage.reclaimData(ctx); err != nil {
		return err
	}
	err := r.local.state.update(func(s *state) { s.Staged = staging{Replacement: s.Staged.Replacement, Discarded: true} })
	if err != nil { // the staged data may have filled the disk
		return errors.Join(err, r.stage.remove(ctx))
	}
	r.start(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), stopTimeout) // a dry run must not end this task
		defer cancel()
		err := r.stage.remove(ctx)
		if err == nil {
			err = r.local.state.update(func(s *state) { s.Staged = staging{} })
		}
		if err != nil {
			r.local.log.Warn("cannot delete the staged data", "path", r.stage.server().data, "error", err)
		}
	})
	return nil
}

// remove deletes the staged data and its tablespaces.
func (s stage) remove(ctx context.Context) error {
	staged := s.server()
	if err := staged.kill(ctx); err != nil {
		return err
	}
	_ = os.Chmod(staged.path("pg_tblspc"), 0o700) // an interrupted restore leaves it read-only
	// A tablespace is staged directly in its location if the present data does not use that version directory.
	present := append(s.local.server.tablespaceDirs(), s.local.state.Load().ownedDirs()...)
	for _, dir := range staged.tablespaceDirs() {
		if !strings.HasSuffix(filepath.Dir(dir), stagedSuffix) && !slices.Contains(present, dir) &&
			!staged.sharesTablespace(dir) {
			if err := os.RemoveAll(dir); err != nil {
				return err
			}
		}
	}
	return s.local.dirs.removeSibling(stagedSuffix)
}

// tidyStaged ends what a previous agent has left unfinished: a server on the staged data, or the deletion of that data.
func (r *replacer) tidyStaged(ctx context.Context) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.stage.removeCheckData(ctx); err != nil {
		return err
	}
	switch staged := r.local.state.Load().Staged; {
	case staged.Discarded:
		return r.discardStaged(ctx)
	case staged.Replacement != 0:
		return errors.Join(r.stage.server().kill(ctx), r.stage.reclaimData(ctx))
	}
	return nil
}
