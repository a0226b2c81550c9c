// Package etcd is a storage agent that lets Cairn place the members of etcd clusters. Each shard is one cluster, in a
// group with --replication self-electing, which --storage etcd implies. etcd fences its own leaders, so this agent uses
// no lease.
//
// Three rules keep a cluster safe:
//
//   - Only the leader's agent adds and promotes members, and only those that Cairn has confirmed in the leader's term.
//     Other agents may have an outdated list of members.
//   - A server without data never uses a member id that may have voted. Its agent removes that member, and the leader
//     adds a new learner.
//   - A voter is removed only if a majority of the remaining ones follows the leader.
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
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// Storage implements supervisor.Agent and shard.Keeper. It runs one etcd server for each copy.
type Storage struct {
	cfg       Config
	log       *slog.Logger
	machine   health.Machine
	meter     pools.Meter
	following sync.Mutex // serializes Follow, and remove
	traffic   health.Traffic

	mu      sync.Mutex // never held during I/O, so that Status answers while a disk hangs
	servers map[shard.ID]*server
}

var errElection = errors.New("etcd elects its own leaders: create the group with --replication self-electing")

// Open starts a server for each shard in cfg.Directory, without waiting for a call from Cairn.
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
		srv := s.newServer(id)
		if err := srv.load(); errors.Is(err, os.ErrNotExist) {
			continue
		} else if err != nil {
			return nil, errors.Join(fmt.Errorf("shard %d: %w", id, err), s.Close(context.Background()))
		}
		srv.status.Held.Missing = !srv.hasData()
		s.servers[id] = srv
		srv.start()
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

// Fence implements shard.Storage.
func (s *Storage) Fence(context.Context, shard.ID, shard.Epoch) (shard.Held, error) {
	return shard.Held{}, errElection
}

// Lead implements shard.Storage.
func (s *Storage) Lead(context.Context, shard.Copy) error { return errElection }

// Follow implements shard.Storage.
func (s *Storage) Follow(_ context.Context, c shard.Copy) error {
	p, err := placementOf(c)
	if err != nil {
		return err
	}
	s.following.Lock()
	defer s.following.Unlock()
	if srv, err := s.server(c.ID); err == nil {
		return srv.follow(p, c.Notify)
	}
	if err := p.Self.checkPorts(); err != nil {
		return err
	}
	srv := s.newServer(c.ID)
	if c.Epoch == 0 && !c.Lost && !srv.hasData() {
		if err := os.MkdirAll(srv.path(bootstrapMarker), 0o700); err != nil {
			return err
		}
	}
	if err := srv.follow(p, c.Notify); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.servers[c.ID], srv.memberUnused = srv, !c.Lost
	srv.start()
	return nil
}

// Confirm implements shard.Storage. It does not wait for members that are down, because that would keep Cairn from ever
// replacing them.
func (s *Storage) Confirm(ctx context.Context, c shard.Copy) error {
	srv, err := s.server(c.ID)
	if err != nil {
		return err
	}
	p, err := placementOf(c)
	if err != nil {
		return err
	}
	srv.membershipMu.Lock()
	defer srv.membershipMu.Unlock()
	if p.Generation < srv.confirmed.Generation {
		return fmt.Errorf("generation %d is outdated", p.Generation)
	}
	srv.confirmed = p
	for {
		v, err := survey(ctx, p)
		if err != nil {
			return err
		}
		if changed, err := v.reconcile(ctx, p); err != nil || !changed {
			return err
		}
	}
}

// Yield implements shard.Storage.
func (s *Storage) Yield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) (shard.Position, error) {
	srv, err := s.server(id)
	if err != nil {
		return shard.Position{}, err
	}
	successor, err := replicaOf(id, to)
	if err != nil {
		return shard.Position{}, err
	}
	return shard.Position{}, moveLeader(ctx, srv.currentPlacement().Self, e, successor)
}

// Drop implements shard.Storage. It keeps data that is not known to have been that of a working member.
func (s *Storage) Drop(ctx context.Context, id shard.ID) error {
	if srv, err := s.server(id); err == nil {
		if err := srv.leave(ctx); err != nil {
			return fmt.Errorf(
				"the cluster may still need this member: %w (if the whole group was dropped, stop the agent, and move %s away)",
				err, srv.dir)
		}
	}
	return s.remove(id, func(data *datadir.Dir) (string, error) { return data.Discard(isReplicated) })
}

// Describe implements shard.Describer.
func (s *Storage) Describe() shard.Description {
	d := Profile().Description()
	d.SelfElecting = true
	return d
}

// Status implements shard.Storage.
func (s *Storage) Status(_ context.Context, ids ...shard.ID) (out []shard.Status, _ error) {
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

func (s *Storage) newServer(id shard.ID) *server {
	log := s.log.With("shard", id)
	srv := &server{
		cfg:        &s.cfg,
		name:       fmt.Sprint(s.cfg.Group, "/", id),
		dir:        s.dir(id),
		data:       s.dataDir(id),
		virtualIPs: s.cfg.VirtualIPs[id],
		log:        log,
		traffic:    &s.traffic,
		launcher:   process.Launcher{LogFile: filepath.Join(s.dir(id), "etcd.log")},
		state:      health.StateStopped,
		status:     shard.Status{ID: id, Guarantees: shard.Guarantees{Fencing: shard.FencingBuiltIn}},
		notify:     func() {},
	}
	srv.warnings = health.NewWarnings(log, srv.notifyCairn)
	return srv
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
