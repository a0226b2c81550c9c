package local

import (
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/hosts"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// Machine is what all copies on a node have in common. It knows none of them.
type Machine struct {
	Cfg       *conf.Config
	Settings  *conf.LiveSettings
	Installed *server.Installations
	Account   *session.Account
	DiskBytes uint64           // size of the file system with the WAL; set before any server starts
	Traffic   health.Traffic   // of the clients of all primaries
	Throttle  process.Throttle // paces all clones

	wantedTablespaces sync.Map // the local directory, by the location on the leader
}

// NewMachine changes no file. The caller completes the settings, the account and DiskBytes.
func NewMachine(cfg conf.Config) *Machine {
	programs := server.ProgramsConfig{BinDir: cfg.BinDir, Module: cfg.Module, Directory: cfg.Directory}
	return &Machine{
		Cfg:       &cfg,
		Settings:  &conf.LiveSettings{},
		Installed: server.NewInstallations(programs),
		Account:   &session.Account{Hosts: hosts.Open(cfg.HostsDir())},
	}
}

// CheckLogin returns an error if agents and standbys would have no means to log in with some settings. The error wraps
// shard.ErrBusy if only the certificate is missing.
func (m *Machine) CheckLogin(s *conf.Settings) error {
	switch {
	case s.TLS != conf.TLSOn && m.Cfg.PasswordFile == "":
		return errors.New("the copies cannot log in to each other: apply tls: on, or give the agents a password_file")
	case s.TLS != conf.TLSOff && m.Account.Certificate() == nil:
		return fmt.Errorf("%w: the node has sent no certificate: the cluster must be secure (see cairn ca status)",
			shard.ErrBusy)
	}
	return nil
}

// CloneTime returns shard.Usage.CopyTime. A move needs it, because the primary sees no progress while the new copy
// syncs its files, or replays its local WAL.
func (m *Machine) CloneTime(bytes int64) time.Duration {
	rate, _ := m.Throttle.Limit()
	return time.Duration(bytes/min(rate, slowCloneRate)) * time.Second
}
