package postgres

import (
	"context"
	"errors"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/checks"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/primary"
	"github.com/cairndb/cairn/agents/postgres/internal/replace"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/standby"
	"github.com/cairndb/cairn/shard/supervisor/routing"
)

// managedCopy has the parts that manage the copy of one shard. Each part knows only parts that are listed above it.
type managedCopy struct {
	local    *local.Instance
	router   *routing.Router // nil without virtual IP addresses and a hook
	archive  *archive.Keeper
	watcher  *checks.Watcher
	follower *standby.Follower
	promoter *primary.Promoter
	replacer *replace.Replacer
	verifier *replace.Verifier

	stopWatching context.CancelFunc // ends checks.Watcher.WatchOutages
}

// manage connects the parts of a copy, and starts its router and its watch for outages.
func manage(in *local.Instance) *managedCopy {
	k := archive.NewKeeper(in)
	w := checks.NewWatcher(in, k)
	r := replace.New(in, k)
	ctx, cancel := context.WithCancel(context.Background())
	go w.WatchOutages(ctx)
	return &managedCopy{
		local:    in,
		router:   routing.Start(routingOf(in)),
		archive:  k,
		watcher:  w,
		follower: standby.NewFollower(in, k, w),
		promoter: primary.NewPromoter(in, k, w),
		replacer: r,
		verifier: replace.NewVerifier(r),

		stopWatching: cancel,
	}
}

// close stops the copy because the agent exits.
func (m *managedCopy) close(ctx context.Context) error {
	m.local.Calls().StopTask()
	_ = m.replacer.Reset(ctx) // if a step does not end, the next agent cleans up after it
	if st := m.local.State(); !st.HasData() || st.Released || st.Paused && !st.IsPrimary() {
		return nil
	}
	return m.local.Disks().AbandonAfter(ctx, server.StopTimeout, func(ctx context.Context) error {
		return errors.Join(m.local.Server().Stop(ctx), m.local.KillPrimary(ctx))
	})
}

func (m *managedCopy) drop(ctx context.Context) error {
	m.local.Calls().StopTask()
	defer m.local.StopSelfStandby()
	if err := m.replacer.Drop(ctx); err != nil {
		return err
	}
	// The directory of a lost copy may have returned. Without a system identifier, it was never the agent's.
	st := m.local.State()
	if !st.Released && (st.HasData() || st.Phase == durable.Partial || st.Phase == durable.Lost && st.SystemID != 0) {
		if err := m.deleteData(ctx, st); err != nil {
			return err
		}
	}
	if st.Upstream != "" && !st.Released {
		m.follower.DropUpstreamSlot(ctx, st.Upstream)
	}
	if err := m.local.Dirs().RemoveNewData(); err != nil {
		return err
	}
	return m.local.Forget()
}

// deleteData stops the server, and deletes its data directory. It keeps a directory that is not known to be redundant.
func (m *managedCopy) deleteData(ctx context.Context, st durable.State) error {
	if st.IsPrimary() && m.local.Server().Running() { // a copy that still leads is dropped only with its whole group
		m.local.LabelRedundant()
	}
	if err := m.local.Server().Stop(ctx); err != nil {
		return err
	}
	if m.local.Data().Check(m.local.ProveRedundant) == nil {
		if err := m.archive.SpoolBeforeDrop(); err != nil {
			m.local.Log().Warn("cannot keep the unarchived WAL of a dropped copy", "error", err)
		}
	}
	m.local.Log().Info("deleting the copy", "path", m.local.Server().RealPath())
	if err := m.local.Record(durable.DropBegan{}); err != nil {
		return err
	}
	if _, err := m.local.Vacate(m.local.ProveRedundant); err != nil {
		return err
	}
	return errors.Join(m.local.Dirs().RemoveOldData(), m.local.Dialer().RemoveFiles())
}
