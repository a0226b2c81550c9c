package postgres

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Reload replaces the settings of the configuration file. Those of the document still take precedence. If PostgreSQL
// rejects the result, nothing changes. If a parameter needs a restart, the standbys restart later, one at a time, and a
// primary at its next hand-over. Reload also dismisses the warnings about past events.
func (a *Agent) Reload(ctx context.Context, file Settings) error {
	if err := file.Validate(); err != nil {
		return err
	}
	for _, m := range a.allCopies() { // first, because the reload itself may revert a change
		m.local.Warnings().DismissEvents()
	}
	present, unlock := a.settings.Lock()
	defer unlock()
	return a.apply(ctx, present, conf.Layers{File: file, Document: present.Document})
}

// apply makes all servers of this node use new settings, or none of them. The caller has locked present.
func (a *Agent) apply(ctx context.Context, present *conf.Layers, next conf.Layers) (err error) {
	s := next.Merged()
	if err := a.checkSettings(ctx, s); err != nil {
		return err
	}
	previous := a.settings.Load()
	a.settings.Store(s)
	servers := slices.DeleteFunc(a.allCopies(), func(m *managedCopy) bool {
		st := m.local.State()
		return !st.HasData() || st.Paused || st.Released
	})
	defer func() {
		if err != nil {
			a.settings.Store(previous)
			for _, m := range servers {
				err = errors.Join(err, m.local.Reconfigure())
			}
		}
	}()
	for _, m := range servers {
		// Unhealthy servers may be starting or stopping.
		if err = m.local.Reconfigure(); err == nil && m.local.IsHealthy() {
			err = m.watcher.CheckReload(ctx)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", m.local.Name(), err)
		}
	}
	if err := a.writeDocument(next.Document); err != nil {
		return err
	}
	for _, m := range servers {
		// The new settings may let a failing server start.
		m.local.Observe(func(o *local.Observation) { o.Starts = 0 })
	}
	*present = next
	return nil
}

// checkSettings lets each version of PostgreSQL that is in use parse the parameters.
func (a *Agent) checkSettings(ctx context.Context, s *Settings) error {
	for name := range s.Parameters {
		if a.cfg.Backup != nil && slices.Contains(conf.ArchiveParameters, strings.ToLower(name)) {
			return fmt.Errorf("parameters: %s is set by the section backup: remove it", name)
		}
	}
	if err := a.cfg.CheckTLS(s); err != nil {
		return err
	}
	versions, err := a.programsInUse(ctx)
	if err != nil {
		return err
	}
	for _, p := range versions {
		if err := conf.CheckParameters(ctx, p, s); err != nil {
			return err
		}
	}
	return nil
}

// documentFile returns the path at which the document is stored. After a restart, the agent may have to configure its
// servers before Cairn has sent the document again.
func (a *Agent) documentFile() string { return filepath.Join(a.cfg.Directory, "document.json") }

func (a *Agent) readDocument() (document Settings, _ error) {
	text, err := os.ReadFile(a.documentFile())
	if errors.Is(err, fs.ErrNotExist) {
		return document, nil
	} else if err == nil {
		err = json.Unmarshal(text, &document)
	}
	if err != nil {
		return document, fmt.Errorf("read %s: %w", a.documentFile(), err)
	}
	return document, nil
}

func (a *Agent) writeDocument(document Settings) error {
	text, err := json.Marshal(document)
	if err == nil {
		_, err = disk.WriteFile(a.documentFile(), string(text)+"\n")
	}
	return err
}

// Configure implements shard.Configurable. It leaves the servers of paused shards alone.
func (a *Agent) Configure(ctx context.Context, c shard.Config) error {
	if len(c.Features) > 0 {
		return fmt.Errorf("unknown feature %s: the PostgreSQL agent has none", c.Features[0])
	}
	document, err := conf.ParseDocument(c.Settings)
	if err != nil {
		return err
	}
	present, unlock := a.settings.Lock()
	defer unlock()
	if document.Equal(&present.Document) {
		// Cairn sends the document whenever the agent attaches to its node, and the copies cannot start until this call
		// returns. So skip the slow checks if nothing has changed.
		return nil
	}
	if err := a.checkLogins(ctx, c.Version, &document); err != nil {
		return err
	}
	if err = a.apply(ctx, present, conf.Layers{File: present.File, Document: document}); err == nil {
		a.log.Info("applied the document", "version", c.Version)
	} else if ctx.Err() != nil {
		err = errors.Join(shard.ErrBusy, err)
	}
	return err
}

// Verify implements shard.Configurable. It returns an error while a server neither leads nor streams, as during a
// failover. After unhealthyAfter, it reports that state as a problem.
func (a *Agent) Verify(ctx context.Context, c shard.Config) (shard.Verification, error) {
	v := shard.Verification{Differences: map[string]string{}, Computed: map[string]string{}}
	document, err := conf.ParseDocument(c.Settings)
	if err != nil {
		return v, err
	}
	present, unlock := a.settings.Lock()
	defer unlock()
	want := conf.Layers{File: present.File, Document: document}.Merged()
	var inconclusive error
	for _, m := range a.allCopies() {
		st, o := m.local.State(), m.local.Observed()
		switch {
		case st.Phase != durable.Whole || st.Released: // a new copy starts with the present settings
		case m.local.IsHealthy():
			if err := m.watcher.Verify(ctx, want, &v); err != nil {
				inconclusive = fmt.Errorf("%s: %w", m.local.Name(), err)
			}
		case o.Starts >= maxStarts && !m.local.Server().Running():
			v.Differences[m.local.Name()], v.Problem = "stopped", m.local.Name()+" does not start"
			v.Refusal = fmt.Sprintf("%s: %v", v.Problem, m.local.Server().ExitError(server.StartFailure))
		case time.Since(o.HealthyAt) > unhealthyAfter && !st.Paused && !o.Outage.Work.IsWork() &&
			m.local.Server().FinalCheckpointer().PID == 0:
			v.Differences[m.local.Name()], v.Problem = m.report().State, m.local.Name()+" neither leads nor streams"
		default:
			inconclusive = fmt.Errorf("%s is %s", m.local.Name(), m.report().State)
		}
	}
	if v.Problem != "" {
		return v, nil
	}
	return v, inconclusive
}
