// Package etcd is a storage agent that lets Cairn place the members of etcd clusters. Each shard is one cluster, in a
// group with --replication self-electing, which --storage etcd implies.
//
// The agent implements shard.Raft, so Cairn decides about the members and orders their changes. The agent keeps the
// local servers running, passes those changes on to etcd, and never starts a member whose log is not the one that it
// has last used.
package etcd

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/pools"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// Storage implements supervisor.Agent, shard.Raft, shard.Keeper and shard.Stamper. It runs one etcd server for each
// copy.
type Storage struct {
	cfg       Config
	log       *slog.Logger
	machine   health.Machine
	meter     pools.Meter
	lifecycle sync.Mutex // serializes Start, and remove
	traffic   health.Traffic

	mu      sync.Mutex // never held during I/O, so that Status answers while a disk hangs
	servers map[shard.ID]*server
}

// Open starts a server for each shard in cfg.Directory. Each waits up to shard.StartPatience for a call of Start.
func Open(cfg Config, log *slog.Logger) (*Storage, error) {
	cfg.EnsureDefaults()
	if err := cfg.CheckProgram(); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(cfg.Directory, 0o700); err != nil {
		return nil, err
	}
	s := &Storage{cfg: cfg, log: log, servers: map[shard.ID]*server{}}
	s.machine = health.Machine{
		Directory:    cfg.Directory,
		Programs:     func() []string { return []string{cfg.Program} },
		OverdueAfter: cfg.UnresponsiveAfter,
	}
	ids, err := s.shardsOnDisk()
	if err != nil {
		return nil, err
	}
	for _, id := range ids {
		if _, err := s.load(id); err != nil {
			return nil, errors.Join(fmt.Errorf("shard %d: %w", id, err), s.Close(context.Background()))
		}
	}
	return s, nil
}

// Close implements supervisor.Agent.
func (s *Storage) Close(context.Context) error {
	var wg sync.WaitGroup
	for _, srv := range s.allServers() {
		wg.Go(srv.stop) // a server that hangs must not keep the others from passing on their leadership
	}
	wg.Wait()
	return nil
}

// Start implements shard.Raft. It ignores the member's own entry in m.Peers, because etcd listens on Config.Listen.
func (s *Storage) Start(_ context.Context, m shard.RaftMember) error {
	for _, p := range slices.Concat(m.Voters, m.Peers) {
		if _, err := addressOf(m.Shard, p.Endpoint); err != nil {
			return err
		}
	}
	s.lifecycle.Lock()
	defer s.lifecycle.Unlock()
	former, err := s.load(m.Shard)
	switch {
	case err != nil:
		return err
	case former == nil:
	case former.currentMembership().Identity == m.Identity:
		return former.adopt(m)
	case m.Mode != shard.Recover:
		return fmt.Errorf("%s has the data of another member", former.dir)
	default:
		former.stop()
	}
	srv, err := s.newServer(membership{
		Identity: m.Identity,
		Mode:     m.Mode,
		Voters:   m.Voters,
		Peers:    m.Peers,
		Listen:   s.cfg.Listen,
		Paused:   m.Paused,
	})
	if err != nil {
		return err
	}
	if err := srv.create(); err != nil {
		return err
	}
	srv.notify = m.Notify
	srv.stamps.onStart()
	s.add(srv)
	return nil
}

// Describe implements shard.Describer.
func (s *Storage) Describe() shard.Description {
	d := Profile().Description()
	d.SingleLearner = true
	return d
}

// Status implements shard.Raft.
func (s *Storage) Status(_ context.Context, ids ...shard.ID) (out []shard.RaftStatus, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(ids) == 0 {
		ids = slices.Collect(maps.Keys(s.servers))
	}
	for _, id := range ids {
		if srv := s.servers[id]; srv != nil {
			out = append(out, srv.currentStatus())
		}
	}
	return out, nil
}

// load returns the server of a shard, and starts it if only the disk has its member. It returns nil if there is none.
func (s *Storage) load(id shard.ID) (*server, error) {
	if srv, err := s.server(id); err == nil {
		return srv, nil
	}
	m, err := readMembership(s.dir(id), id)
	if m == nil || err != nil {
		return nil, err
	}
	srv, err := s.newServer(*m)
	if err != nil {
		return nil, err
	}
	s.add(srv)
	return srv, nil
}

func (s *Storage) newServer(m membership) (*server, error) {
	address, err := addressOf(m.Shard, s.cfg.Listen)
	if err != nil {
		return nil, err
	}
	log := s.log.With("shard", m.Shard)
	srv := &server{
		cfg:        &s.cfg,
		name:       fmt.Sprint(s.cfg.Group, "/", m.Shard),
		dir:        s.dir(m.Shard),
		data:       s.dataDir(m.Shard),
		address:    address,
		virtualIPs: s.cfg.VirtualIPs[m.Shard],
		log:        log,
		traffic:    &s.traffic,
		launcher:   process.Launcher{LogFile: filepath.Join(s.dir(m.Shard), "etcd.log")},
		membership: m,
		state:      health.StateStopped,
		status:     shard.RaftStatus{Identity: m.Identity},
		notify:     func() {},
		stamps:     stamps{started: make(chan struct{})},
	}
	srv.warnings = health.NewWarnings(log, srv.notifyCairn)
	return srv, nil
}

// add starts a server, and makes it the one of its shard.
func (s *Storage) add(srv *server) {
	srv.start()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.servers[srv.currentMembership().Shard] = srv
}

func (s *Storage) allServers() []*server {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Values(s.servers))
}

func (s *Storage) server(id shard.ID) (*server, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if srv := s.servers[id]; srv != nil {
		return srv, nil
	}
	return nil, fmt.Errorf("this node has no member of shard %d", id)
}

func (s *Storage) dir(id shard.ID) string { return filepath.Join(s.cfg.Directory, fmt.Sprint(id)) }
