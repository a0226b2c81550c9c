package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/cairndb/cairn/agents/postgres/backup"
	"github.com/cairndb/cairn/shard"
)

var errNoRepository = errors.New("the agent's configuration file selects no backup tool: add the section backup")

// BackUp implements shard.Archiver.
func (a *Agent) BackUp(ctx context.Context, id shard.ID, e shard.Epoch, incremental bool) error {
	in, err := a.instance(id)
	if err != nil {
		return err
	} else if !a.cfg.Backup.TakesBackups() {
		return errNoRepository
	}
	if p := in.primary.Load(); p == nil || p.epoch != e || !p.established.Load() {
		return fmt.Errorf("the server does not lead at epoch %d", e)
	}
	if _, err := in.prepareRepository(ctx); err != nil {
		return err
	}
	in.log.Info("taking a backup", "incremental", incremental)
	start := time.Now()
	if err := in.repository().BackUp(ctx, incremental); err != nil {
		return err
	}
	in.log.Info("the backup is complete", "took", time.Since(start).Round(time.Second))
	return nil
}

// ListBackups implements shard.Archiver.
func (a *Agent) ListBackups(ctx context.Context, id shard.ID) (all []shard.Backup, _ error) {
	in, err := a.instance(id)
	if err != nil {
		return nil, err
	} else if !a.cfg.Backup.TakesBackups() {
		return nil, errNoRepository
	}
	info, err := in.readRepository(ctx)
	present := source{SystemID: in.state.Load().SystemID, Timeline: max(1, in.server.newestHistory())}
	history, _ := os.ReadFile(in.server.path("pg_wal", historyName(present.Timeline))) // timeline 1 has none
	present.History = string(history)
	for _, b := range info.Backups {
		all = append(all, shard.Backup{
			Name:        b.Name,
			Incremental: b.Incremental,
			Started:     b.Started,
			Finished:    b.Finished,
			Bytes:       b.StoredBytes,
			Outdated:    in.state.Load().hasData() && !present.descendsFrom(b),
		})
	}
	return all, err
}

// descendsFrom reports whether a backup is part of the server's history.
func (s source) descendsFrom(b backup.Backup) bool {
	return cmp.Or(b.SystemID, s.SystemID) == s.SystemID &&
		uint64(b.StopLSN) <= forkLSN(s.History, s.Timeline, shard.Epoch(b.Timeline))
}

// backupDir returns the directory for the files of the backup tool.
func (c *Config) backupDir() string { return filepath.Join(c.Directory, "backup") }

// repository returns the shard's repository, or nil if the configuration has none.
func (in *instance) repository() backup.Repository { return in.repositoryFor(in.server) }

// repositoryFor is like repository, for a server on another data directory.
func (in *instance) repositoryFor(s server) backup.Repository {
	cfg := &in.agent.cfg
	if cfg.Backup == nil {
		return nil
	}
	return cfg.Backup.Open(cfg.backupDir(), in.backupServer(s))
}

func (in *instance) backupServer(s server) backup.Server {
	return backup.Server{
		Group:     in.agent.cfg.Group,
		Shard:     uint32(in.id),
		DataDir:   s.data,
		SocketDir: s.readPIDFile().socketDir,
		Port:      in.port,
		User:      in.agent.superuser,
	}
}

func (in *instance) readRepository(ctx context.Context) (backup.Info, error) {
	ctx, cancel := context.WithTimeout(ctx, repositoryTimeout)
	defer cancel()
	return in.repository().Info(ctx)
}

// prepareRepository returns an error unless the repository accepts this copy's database. On a primary, it creates a
// repository that is missing.
func (in *instance) prepareRepository(ctx context.Context) (backup.Info, error) {
	ctx, cancel := context.WithTimeout(ctx, repositoryTimeout)
	defer cancel()
	if err := in.preparing.Acquire(ctx, 1); err != nil {
		return backup.Info{}, fmt.Errorf("%s does not answer: %w", in.repository(), err)
	}
	defer in.preparing.Release(1)
	repository, ours := in.repository(), in.state.Load().SystemID
	info, err := repository.Info(ctx)
	switch {
	case err != nil:
		return info, fmt.Errorf("cannot read the repository: %w", err)
	case info.SystemID != 0 && info.SystemID != ours:
		return info, fmt.Errorf("%s belongs to another database (system identifier %d, not %d): "+
			"restore that database, or name another repository under backup", repository, info.SystemID, ours)
	case !info.Missing:
		return info, nil
	case in.primary.Load() == nil:
		return info, fmt.Errorf("this node does not find %s: all nodes must share one repository", repository)
	}
	if err := repository.Create(ctx); err != nil {
		return info, fmt.Errorf("cannot create the repository: %w", err)
	}
	in.log.Info("created the repository", "repository", repository.String())
	in.server.wakeArchiver()
	return info, nil
}
