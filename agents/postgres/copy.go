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
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/standby"
	"github.com/cairndb/cairn/shard/supervisor"
)

// managedCopy has the parts that manage the copy of one shard. Each part knows only parts that are listed above it.
type managedCopy struct {
	local    *local.Instance
	router   *supervisor.Router // nil without virtual IP addresses and a hook
	archive  *archive.Keeper
	watcher  *checks.Watcher
	follower *standby.Follower
	promoter *primary.Promoter
	replacer *replace.Replacer
	verifier *replace.Verifier
}

// manage connects the parts of a copy, and starts its router.
func manage(in *local.Instance) *managedCopy {
	k := archive.NewKeeper(in)
	w := checks.NewWatcher(in, k)
	r := replace.New(in, k)
	return &managedCopy{
		local:    in,
		router:   supervisor.StartRouter(routingOf(in)),
		archive:  k,
		watcher:  w,
		follower: standby.NewFollower(in, k, w),
		promoter: primary.NewPromoter(in, k, w),
		replacer: r,
		verifier: replace.NewVerifier(r),
	}
}

// close stops the copy because the agent exits.
func (m *managedCopy) close(ctx context.Context) error {
	m.local.Calls().StopTask()
	_ = m.replacer.Reset(ctx) // if a step does not end, the next agent cleans up after it
	if st := m.local.State(); !st.HasData() || st.Released || st.Paused && !st.IsPrimary() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, server.StopTimeout+session.QueryTimeout)
	defer cancel()
	return errors.Join(m.local.Server().Stop(ctx), m.local.KillPrimary(ctx))
}

func (m *managedCopy) drop(ctx context.Context) error {
	m.local.Calls().StopTask()
	defer m.local.StopSelfStandby()
	if err := m.replacer.Drop(ctx); err != nil {
		return err
	}
	if st := m.local.State(); !st.Released && (st.HasData() || st.Phase == durable.Partial) {
		if err := m.deleteData(ctx, st); err != nil {
			return err
		}
	}
	if st := m.local.State(); st.Upstream != "" && !st.Released {
		m.follower.DropUpstreamSlot(ctx, st.Upstream)
	}
	if err := m.local.Dirs().RemoveNewData(); err != nil {
		return err
	}
	return m.local.Forget()
}

// deleteData stops the server, and deletes its data directory. A directory that may have commits that no other copy has
// is renamed instead. That is the case if it holds another database cluster, if the server was promoted by hand, if a
// recovery has superseded it, or if it was an asynchronous primary.
func (m *managedCopy) deleteData(ctx context.Context, st durable.State) error {
	if err := m.local.Server().Stop(ctx); err != nil {
		return err
	}
	dir, id := m.local.Server().RealPath(), m.local.Server().SystemID()
	if id != 0 &&
		(id != st.SystemID || m.local.PromotedByHand() || st.MayHaveOnlyCopy()) {
		suffix := m.local.Dirs().KeptSuffix()
		m.local.Log().Warn("keeping the data of a dropped copy, because it may have commits that no other copy has",
			"path", dir+suffix)
		if err := m.local.MoveAside(suffix); err != nil {
			return err
		}
	} else if err := m.archive.SpoolBeforeDrop(); err != nil {
		m.local.Log().Warn("cannot keep the unarchived WAL of a dropped copy", "error", err)
	}
	m.local.Log().Info("deleting the copy", "path", dir)
	if err := m.local.Record(durable.DropBegan{}); err != nil {
		return err
	}
	return errors.Join(m.local.Dirs().VacateTablespaces(local.KeepNothing), m.local.Dirs().RemoveDataDir(dir),
		m.local.Dirs().RemoveOldData(), m.local.Dialer().RemoveFiles())
}
