package local

import (
	"log/slog"
	"sync/atomic"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// The parts of a copy
//
// New fixes these values for the life of the Instance. The other packages use them, but cannot replace them.

// Machine returns what the copies on this node have in common.
func (in *Instance) Machine() *Machine { return in.machine }

// Config returns the agent's configuration, which the caller must not change.
func (in *Instance) Config() *conf.Config { return in.machine.Cfg }

// Settings returns the part of the configuration that changes while the agent runs.
func (in *Instance) Settings() *conf.LiveSettings { return in.machine.Settings }

// ID returns the number of the shard in its group.
func (in *Instance) ID() shard.ID { return in.id }

// Dir returns the directory for the agent's files about this copy.
func (in *Instance) Dir() string { return in.dir }

// Host returns the address at which the server listens.
func (in *Instance) Host() string { return in.host }

// Port returns the port at which the server listens.
func (in *Instance) Port() int { return in.port }

// Adopts reports whether the data directory existed before the group, and is listed in Config.Adopt.
func (in *Instance) Adopts() bool { return in.adopts }

// Log returns a logger that names the shard.
func (in *Instance) Log() *slog.Logger { return in.log }

// Server returns the server on the copy's data directory.
func (in *Instance) Server() server.Server { return in.server }

// WAL returns the pg_wal of that server.
func (in *Instance) WAL() wal.Dir { return in.wal }

// Dirs returns the data directory together with its siblings and tablespaces.
func (in *Instance) Dirs() *Directories { return in.dirs }

// Dialer returns what opens sessions on this server and on its peers.
func (in *Instance) Dialer() *session.Dialer { return in.dialer }

// Calls returns what serializes the calls from Cairn, and runs the task between them.
func (in *Instance) Calls() *tasks.Calls { return in.calls }

// Disks returns the tests that WatchDisks starts.
func (in *Instance) Disks() *disk.Watch { return &in.disks }

// VerifiedBytes returns the counter of the bytes that the agent has verified after clones and rewinds.
func (in *Instance) VerifiedBytes() *atomic.Int64 { return &in.verified }

// Warnings returns the warnings that Status reports.
func (in *Instance) Warnings() *health.Warnings { return in.warnings }
