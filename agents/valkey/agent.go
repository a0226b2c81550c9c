// Package valkey lets Cairn manage Valkey 9 and later. Each shard is one primary with its replicas, which use Valkey's
// own asynchronous replication. The binary is cmd/cairn-valkey. docs/reference/valkey.md states the promises, and
// docs/design/valkey.md has the argument for them.
//
// Package supervisor stores the epochs, runs the servers and reports their faults. This package adds:
//
//   - The driver, which speaks to one server (driver.go; start here). history.go turns its offsets into positions.
//   - The choice of the file that a server loads, and of the time from which its writes are durable (journal.go).
//   - The position of an append-only file after a crash (bookmark.go).
//   - The module, which keeps clients out of a primary without a lease (module/cairn.c).
//   - The remedy for a script that does not end (script.go), and the tests whether a server could lead (inspect.go).
//   - The settings, users and certificates of the servers (settings.go), and their conflicts (conflicts.go).
//   - Answers to the discovery commands of Sentinel, so that applications need no change (sentinel.go).
//   - The disconnection of waiting workers before a switchover (drain.go).
//   - The cluster protocol, with which the shards hold one dataset (slots.go, module/slots.c). topology.go renders the
//     map, slotmap.go passes it to the servers, and seed.go to new clients. memory.go divides the machine's memory,
//     growth.go keeps the replicas within it, saves.go staggers the forks, and voters.go limits the replicas that WAIT
//     counts.
//   - Backups with rclone, their restore, and the drill (backup.go).
package valkey

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/process"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Agent runs the Valkey servers of one node. Pass it to supervisor.Main. It is safe for concurrent use.
type Agent struct {
	*supervisor.Storage
	*backups
	*slotMap
	throttle process.Throttle
	machine  *machine
	sentinel *sentinel
	stopMap  context.CancelFunc                  // ends slotMap.run, for which nothing waits, because the disk may hang
	drivers  tasks.Guarded[map[shard.ID]*driver] // of the latest server of each shard
}

// Open returns the agent for cfg.Directory, which must exist. No other agent may use that directory. The servers of a
// former agent keep running, and keep their data.
func Open(ctx context.Context, cfg Config, log *slog.Logger) (*Agent, error) {
	m, err := inspectMachine(ctx, cfg)
	if err != nil {
		return nil, err
	}
	listener, err := m.hosts.Listen(ctx, cfg.Sentinel)
	if err != nil {
		return nil, fmt.Errorf("sentinel: %w", err)
	}
	a := &Agent{machine: m, slotMap: m.slotMap}
	a.drivers.Update(func(all *map[shard.ID]*driver) { *all = map[shard.ID]*driver{} })
	statedMemory, _ := cfg.statedMemory() // the configuration is valid
	a.Storage, err = supervisor.OpenStorage(cfg.Config, supervisor.Options{
		Acks:         []shard.Acks{shard.AcksAsync},
		Guarantees:   shard.Guarantees{Fencing: shard.FencingModule, Volatile: true},
		Capabilities: []shard.Capability{shard.Upstream, shard.Recovery},
		InMemory:     true,
		MemoryLimit:  statedMemory,
		NewDriver:    a.newDriver,
		Programs:     func() []string { return []string{m.cfg.program("valkey-server")} },
		Connection:   a.connection,
		Sender:       &supervisor.Sender{Throttle: &a.throttle, Title: senderTitle},
		Repository:   cfg.Backup.Place(),
	}, log)
	if err != nil {
		return nil, errors.Join(err, listener.Close())
	}
	a.backups = newBackups(m, a.Storage, a.driverOf)
	a.sentinel = startSentinel(listener, m, a.sentinelRoutes)
	writing, stop := context.WithCancel(context.Background())
	a.stopMap = stop
	go m.slotMap.run(writing, log)
	return a, nil
}

// Check returns the error that Open would return for the programs, files and settings in cfg. It changes nothing.
func Check(ctx context.Context, cfg Config) error {
	_, err := inspectMachine(ctx, cfg)
	return err
}

// Close stops the servers, each of which first saves its data. Call it after the hand-over of the primaries.
func (a *Agent) Close(ctx context.Context) error {
	a.sentinel.close()
	a.stopMap()
	stopping, cancel := context.WithTimeout(ctx, updateTimeout)
	defer cancel()
	_ = a.stopJobs(stopping, func(jobKey) bool { return true }) // the next agent deletes their files
	return a.Storage.Close(ctx)
}

func (a *Agent) newDriver(s supervisor.Server) (supervisor.Driver, error) {
	d, err := newDriver(a.machine, s)
	if err != nil {
		return nil, err
	}
	d.assignment = func() (shard.Copy, bool) { return a.Assignment(s.Shard) }
	if previous := a.driverOf(s.Shard); previous != nil {
		d.attempts = previous.attempts
		d.attempts.Update((*syncAttempts).onRestart)
	}
	a.drivers.Update(func(all *map[shard.ID]*driver) { (*all)[s.Shard] = d })
	return d, nil
}

func (a *Agent) driverOf(id shard.ID) (d *driver) {
	a.drivers.Update(func(all *map[shard.ID]*driver) { d = (*all)[id] })
	return d
}

// sentinelRoutes returns the shards that a client of Sentinel may ask for. No shard of a cluster would serve it.
func (a *Agent) sentinelRoutes() []supervisor.Route {
	if a.machine.settings.Load().Cluster {
		return nil
	}
	return a.Routes()
}

// connection returns the URL by which clients find a shard's primary, in the form that Lettuce and Spring accept. In a
// cluster, that is a list of seeds.
func (a *Agent) connection(c shard.Copy) string {
	var sentinels []string
	for _, member := range c.Members {
		if member.Voter && member.Endpoint != "" {
			sentinels = append(sentinels, a.machine.cfg.sentinelBeside(member.Endpoint))
		}
	}
	scheme := "redis"
	if a.machine.settings.Load().TLS.isServed() {
		scheme = "rediss"
	}
	if a.machine.settings.Load().Cluster {
		return fmt.Sprintf("%s://%s", scheme, strings.Join(sentinels, ","))
	}
	name := cmp.Or(a.machine.cfg.sentinelNames(c.ID)...)
	return fmt.Sprintf("%s-sentinel://%s#%s", scheme, strings.Join(sentinels, ","), name)
}
