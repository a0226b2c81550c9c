// Command redis is a small agent for stock Redis 7, without passwords or a module. docs/tutorials/agent.md explains it.
package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os/exec"
	"regexp"
	"strconv"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/profile"
	"github.com/cairndb/cairn/shard/supervisor"
)

var database = profile.Profile{
	Name:     "redis",
	Title:    "Redis",
	Port:     6379,
	HTTPPort: 8010,
	Client:   "redis-cli -u redis://{{.Leader}}",
}

type config struct {
	supervisor.Config `yaml:",inline"`
}

func (c *config) EnsureDefaults() { c.SetDefaults(database) }

func main() {
	supervisor.Main(supervisor.Program[config, *supervisor.Storage]{Profile: database, CheckMachine: check, Open: open})
}

func check(context.Context, config, profile.CheckRequest) (r profile.CheckReport) {
	_, err := exec.LookPath("redis-server")
	r.Refuse("redis", err)
	return r
}

func open(_ context.Context, cfg config, log *slog.Logger) (*supervisor.Storage, error) {
	return supervisor.OpenStorage(cfg.Config, supervisor.Options{
		Acks:       []shard.Acks{shard.AcksAsync},
		Guarantees: shard.Guarantees{Fencing: shard.FencingWatchdog, Volatile: true},
		NewDriver:  func(s supervisor.Server) (supervisor.Driver, error) { return driver{s}, nil },
	}, log)
}

type driver struct{ supervisor.Server }

func (d driver) Command(bool) (*exec.Cmd, error) {
	return exec.Command("redis-server",
		"--bind", d.Bind, "--port", strconv.Itoa(d.Port), "--dir", d.DataDir, "--protected-mode", "no",
		"--replicaof", "127.0.0.1", "0", // a replica of port 0 accepts no writes, and receives none
		"--replica-announce-ip", d.Host,
		"--repl-backlog-ttl", "0", "--repl-diskless-sync-delay", "0", "--shutdown-on-sigterm", "save"), nil
}

func (d driver) Detach(ctx context.Context) error {
	_, err := send(ctx, d.Host, d.Port, []any{"REPLICAOF", "127.0.0.1", 0})
	return err
}

func (d driver) Lead(ctx context.Context, c shard.Copy, _ shard.Position) error {
	_, err := send(ctx, d.Host, d.Port, []any{"REPLICAOF", "NO", "ONE"}, []any{"SET", "cairn:epoch", uint64(c.Epoch)})
	return err
}

func (d driver) Follow(ctx context.Context, c shard.Copy, _ shard.Position) (shard.Position, error) {
	host, port, err := supervisor.Address(c.Leader.Endpoint, d.Shard)
	if err != nil {
		return shard.Position{}, err
	}
	leader, err := observe(ctx, host, port)
	if err != nil || !leader.Primary || leader.Position.Epoch != c.Epoch {
		return shard.Position{}, errors.Join(fmt.Errorf("%s does not lead at epoch %d", host, c.Epoch), err)
	}
	_, err = send(ctx, d.Host, d.Port, []any{"REPLICAOF", host, port}) // it does nothing if it is repeated
	return leader.Position, err
}

func (d driver) Observe(ctx context.Context) (supervisor.Observation, error) {
	return observe(ctx, d.Host, d.Port)
}

func (d driver) PositionOf(ctx context.Context, m shard.Member) (shard.Position, error) {
	host, port, err := supervisor.Address(m.Endpoint, d.Shard)
	if err != nil {
		return shard.Position{}, err
	}
	o, err := observe(ctx, host, port)
	return o.Position, err
}

func (d driver) Close() {}

var (
	infoField   = regexp.MustCompile(`(?m)^(\w+):(.*)\r$`)
	infoReplica = regexp.MustCompile(`ip=([^,]+),port=(\d+),state=online,offset=(\d+),lag=[012]\r`)
)

func observe(ctx context.Context, host string, port int) (o supervisor.Observation, _ error) {
	replies, err := redis.Strings(send(ctx, host, port,
		[]any{"MULTI"}, []any{"INFO", "replication", "memory"}, []any{"GET", "cairn:epoch"}, []any{"EXEC"}))
	if err != nil {
		return o, err // such as LOADING
	}
	info := map[string]string{}
	for _, field := range infoField.FindAllStringSubmatch(replies[0], -1) {
		info[field[1]] = field[2]
	}
	o.Primary = info["role"] == "master"
	o.Streaming = info["master_link_status"] == "up"
	o.Bytes = int64(number(info["used_memory"]))
	if epoch := number(replies[1]); epoch != 0 {
		o.Position = shard.Position{Epoch: shard.Epoch(epoch), Offset: number(info["master_repl_offset"])}
	}
	o.Acked = map[string]uint64{}
	for _, replica := range infoReplica.FindAllStringSubmatch(replies[0], -1) {
		o.Acked[net.JoinHostPort(replica[1], replica[2])] = number(replica[3])
	}
	return o, nil
}

// send sends commands in one packet, and returns the last reply. They use database 15, which clients leave alone.
func send(ctx context.Context, host string, port int, commands ...[]any) (any, error) {
	conn, err := redis.DialContext(ctx, "tcp", net.JoinHostPort(host, strconv.Itoa(port)))
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	pending := []any{"SELECT", 15}
	for _, next := range commands {
		_ = conn.Send(pending[0].(string), pending[1:]...) // DoContext returns the first error
		pending = next
	}
	return redis.DoContext(conn, ctx, pending[0].(string), pending[1:]...)
}

// number returns 0 for a missing number.
func number(text string) uint64 {
	n, _ := strconv.ParseUint(text, 10, 64)
	return n
}
