package local

import (
	"cmp"
	"fmt"
	"maps"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
)

// ArchiveSettings are the decisions about the archive from which the server's parameters follow.
type ArchiveSettings struct {
	// Accepted is the system identifier for which prepareRepository has succeeded. A primary archives nothing before
	// that, because some tools would overwrite the WAL of another database.
	Accepted uint64
	Permit   ArchivePermit
	Budget   conf.WALBudget // only while the copy follows
}

// ArchivePermit names the server that may archive. It outlasts the lease, because the server then only adds to its own
// timeline, and because a restore and an upgrade need the last segment of a primary that they have stopped.
type ArchivePermit struct {
	Epoch      shard.Epoch
	Postmaster int
}

// Archiving returns the present decisions about the archive. The next Reconfigure applies a change of them.
func (in *Instance) Archiving() ArchiveSettings { return in.archiving.Load() }

// AcceptRepository records that the repository is ready for the WAL of a database.
func (in *Instance) AcceptRepository(systemID uint64) {
	in.archiving.Update(func(a *ArchiveSettings) { a.Accepted = systemID })
}

// PermitArchiving names the server that may archive.
func (in *Instance) PermitArchiving(p ArchivePermit) {
	in.archiving.Update(func(a *ArchiveSettings) { a.Permit = p })
}

// SetWALBudget limits the WAL that a standby keeps. The zero value lifts the limit.
func (in *Instance) SetWALBudget(b conf.WALBudget) {
	in.archiving.Update(func(a *ArchiveSettings) { a.Budget = b })
}

// command returns the archive_command for a server in state st. With an empty one, the server keeps its segments.
func (p ArchivePermit) command(st durable.State, push string) string {
	switch {
	case st.Released:
		return push
	case !st.IsPrimary() || p.Epoch == 0 || p.Epoch != st.Attached:
		return ""
	}
	// The setting stays in the files of a primary that has died, and an operator may start and promote that server.
	return fmt.Sprintf(`test "$(head -n 1 postmaster.pid)" = %d || exit 1; %s`, p.Postmaster, push)
}

// setArchiveParameters adds the parameters for the archive to p.
func (in *Instance) setArchiveParameters(p map[string]string, st durable.State) {
	if RaisesWALKeepSize(st, p["wal_keep_size"]) {
		p["wal_keep_size"] = fmt.Sprint(st.KeepWALBytes>>20, "MB")
	}
	a := in.Archiving()
	maps.Copy(p, a.Budget.Limits(p))
	if plain := in.machine.Settings.Load().PlainArchiveCommand(); plain != "" {
		p["archive_command"] = a.Permit.command(st, plain)
	}
	repository := in.Repository()
	if repository == nil {
		return
	}
	p["archive_mode"], p["archive_library"] = "on", ""
	p["archive_command"] = a.Permit.command(st, repository.ArchiveCommand())
	p["archive_timeout"] = cmp.Or(p["archive_timeout"], "60s")
	if st.IsPrimary() && !st.Released && a.Accepted != st.SystemID {
		p["archive_command"] = "" // the server keeps its segments meanwhile
	}
}

// Repository returns the shard's repository, or nil if the configuration has none.
func (in *Instance) Repository() backup.Repository { return in.RepositoryFor(in.server) }

// RepositoryFor is like repository, for a server on another data directory.
func (in *Instance) RepositoryFor(s server.Server) backup.Repository {
	cfg := in.machine.Cfg
	if cfg.Backup == nil {
		return nil
	}
	return cfg.Backup.Open(cfg.BackupDir(), in.BackupServer(s))
}

// BackupServer describes a server of this shard to the backup tool.
func (in *Instance) BackupServer(s server.Server) backup.Server {
	return backup.Server{
		Group:     in.machine.Cfg.Group,
		Shard:     uint32(in.id),
		DataDir:   s.Data,
		SocketDir: s.ReadPIDFile().SocketDir,
		Port:      in.port,
		User:      in.machine.Account.Superuser,
	}
}

// FencesArchive reports whether the servers get their archive_command only with an ArchivePermit.
func (m *Machine) FencesArchive() bool {
	return m.Cfg.Backup != nil || m.Settings.Load().PlainArchiveCommand() != ""
}

// RaisesWALKeepSize reports whether the unarchived WAL of a copy needs more than a value of wal_keep_size.
func RaisesWALKeepSize(s durable.State, value string) bool {
	return !s.Released && float64(s.KeepWALBytes) > conf.ParseWALSize(value)
}
