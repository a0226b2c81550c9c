package replace

import (
	"context"
	"errors"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// The switch to staged data
//
// A switch renames several directories, so a crash can interrupt it. Each of its three parts can be repeated, and ends
// with an update of the state:
//
//  1. Stop the server. The copy becomes partial, so that nothing starts it again, and durable.State.KeepAs is set.
//  2. Rename the present data to data.cairn-kept-TIME. The copy becomes absent.
//  3. Rename the staged data, if it is complete. The copy becomes whole, and has the new lineage.

// SwitchLineage sets the copy's data aside, and installs the staged data if that belongs to l. It runs within a call.
// If the copy has that lineage already, nothing changes, and its task keeps running.
func (r *Replacer) SwitchLineage(ctx context.Context, e shard.Epoch, l shard.Lineage) (switched bool, _ error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.local.State().Lineage == l.ID {
		return false, nil
	}
	if err := r.stop(ctx); err != nil {
		return false, err
	}
	err := r.switchData(ctx, e, l)
	return err == nil, err
}

// switchData does the work of SwitchLineage. r.mu is held.
func (r *Replacer) switchData(ctx context.Context, e shard.Epoch, l shard.Lineage) error {
	r.local.Calls().StopTask()
	staged, st := r.stage.server(), r.local.State()
	// An earlier call may have been interrupted after its last rename.
	installed := st.Staged.Complete && st.Phase == durable.Absent && st.KeepAs != "" &&
		!disk.Exists(staged.Data) &&
		r.local.Server().SystemID() != 0
	install := l.Prepared && st.Staged.Replacement == l.ID && st.Staged.Complete &&
		(installed || staged.SystemID() != 0)
	linked := install && st.Staged.Linked
	if err := r.stage.reclaimData(ctx); err != nil {
		return err
	}
	if st.Phase != durable.Absent && st.Phase != durable.Empty || installed && !install {
		if err := r.setDataAside(ctx, e, linked); err != nil {
			return err
		}
	}
	if install && !installed {
		if err := r.installStaged(staged, e); err != nil {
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
	r.local.Log().Info("switching to new data", "lineage", l.ID, "prepared", install)
	ended := durable.SwitchEnded{Epoch: e, Lineage: l.ID, Installed: install}
	if install {
		ended.SystemID = r.local.Server().SystemID()
	}
	return r.local.Record(ended)
}

// setDataAside stops the server, and renames its data directory and tablespaces. Only an operator deletes them,
// unless they are linked with the staged data.
func (r *Replacer) setDataAside(ctx context.Context, e shard.Epoch, linked bool) error {
	// The shard is down until the switch has ended, so it does not wait for the last checkpoint of a standby.
	if err := errors.Join(r.local.KillPrimary(ctx), r.local.Server().Kill(ctx)); err != nil {
		return err
	}
	err := r.local.Record(durable.SwitchBegan{Epoch: e, KeepAs: r.keepAs(linked)})
	if err != nil {
		return err
	}
	if linked { // the staged data has the files of the directory that the agent knows
		_, err = r.local.Vacate(func(datadir.Label) error { return nil })
	} else {
		err = r.local.MoveAside(r.local.State().KeepAs, "a restore or an upgrade replaces it")
	}
	if err != nil {
		return err
	}
	return r.local.Record(durable.SwitchVacated{})
}

// keepAs returns the suffix for the present data. An interrupted switch continues with the suffix that it has chosen.
func (r *Replacer) keepAs(linked bool) string {
	switch st := r.local.State(); {
	case linked:
		return datadir.OldSuffix
	case st.Phase == durable.Partial && datadir.IsKept(st.KeepAs):
		return st.KeepAs
	}
	return r.local.Data().KeptSuffix()
}

// installStaged moves the staged data to the place of the data directory, which must be missing or empty.
func (r *Replacer) installStaged(staged server.Server, e shard.Epoch) error {
	err := r.local.Record(durable.SwitchVacated{KeepAs: r.local.Data().KeptSuffix()})
	if err != nil {
		return err
	}
	if err := staged.MarkStandby(); err != nil {
		return err
	}
	return r.local.MoveIn(staged, local.StagedSuffix, e)
}

// forgetServer clears what the agent has observed of the former data, and reports where that data is.
func (r *Replacer) forgetServer() {
	r.local.ForgetServer()
	r.local.ExpectRestart()
	suffix := r.local.State().KeepAs
	dir := r.local.Server().RealPath() + suffix
	if suffix != "" && suffix != datadir.OldSuffix {
		r.local.Observe(func(o *local.Observation) {
			o.Divergence.SetAside = "the former data is in " + dir
			o.SetAsideDir = dir
		})
	}
}

// discardStaged gives up the staged data. It deletes the files in the background, because the shard may be waiting for
// this copy. r.mu is held.
func (r *Replacer) discardStaged(ctx context.Context) error {
	if err := r.stage.reclaimData(ctx); err != nil {
		return err
	}
	err := r.local.Record(durable.StagingDiscarded{})
	if err != nil { // the staged data may have filled the disk
		return errors.Join(err, r.stage.remove(ctx))
	}
	r.start(r.stage.removeDiscarded)
	return nil
}

// TidyStaged ends what a previous agent has left unfinished: a server on the staged data, or the deletion of that data.
func (r *Replacer) TidyStaged(ctx context.Context) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.stage.removeCheckData(ctx); err != nil {
		return err
	}
	switch staged := r.local.State().Staged; {
	case staged.Discarded:
		return r.discardStaged(ctx)
	case staged.Replacement != 0:
		return errors.Join(r.stage.server().Kill(ctx), r.stage.reclaimData(ctx))
	}
	return nil
}
