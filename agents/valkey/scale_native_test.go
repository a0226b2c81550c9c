//go:build servers

package valkey_test

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/internal/rig"
)

// nativeOperator manages Valkey's cluster mode with valkey-cli. Like Cairn, it keeps the shards and moves their copies,
// which takes the fewest transfers. It counts the commands that change something, but not those that only look, and not
// the repetitions of a command that was refused.
type nativeOperator struct {
	*site
	servers []*nativeServer // that the cluster knows
	started int
}

type nativeServer struct {
	machine *machine
	address string
	process *rig.Process
	id      string
}

// nativeShard has the live servers of a shard, and the machines that should have them.
type nativeShard struct {
	primary *nativeServer
	servers []*nativeServer
	targets []*machine // the first should have the primary
}

func (o *nativeOperator) create(on []*machine) (seeds []string) {
	args := []string{"--cluster", "create"}
	for i := range *scaleShards * scaleCopies {
		args = append(args, o.startServer(on[i%len(on)]).address)
	}
	o.run("valkey-cli --cluster create", append(args, "--cluster-replicas", "2", "--cluster-yes")...)
	o.rearrange() // valkey-cli does not promise to separate the replicas of a shard
	for _, s := range o.servers {
		seeds = append(seeds, s.address)
	}
	return seeds
}

func (o *nativeOperator) join([]*machine) { o.rearrange() }

func (o *nativeOperator) replace(dead *machine) {
	isDead := func(s *nativeServer) bool { return s.machine == dead }
	before := slices.Clone(o.servers)
	o.servers = slices.DeleteFunc(o.servers, isDead)
	via := o.awaitShards()[0].primary
	for _, s := range before {
		if isDead(s) {
			o.send(via, "CLUSTER FORGET", s.id) // the other servers hear of that
		}
	}
	o.rearrange()
}

func (o *nativeOperator) decommission(*machine) { o.rearrange() }

// correct undoes the failovers that a busy host has caused.
func (o *nativeOperator) correct() { o.rearrange() }

// rearrange spreads the copies and the primaries evenly over the members.
func (o *nativeOperator) rearrange() {
	shards := o.awaitShards()
	o.planCopies(shards)
	planPrimaries(shards)
	for _, shard := range shards {
		for _, m := range shard.targets {
			if shard.serverOn(m) == nil {
				s := o.startServer(m)
				o.run("valkey-cli --cluster add-node", "--cluster", "add-node", s.address, shard.primary.address,
					"--cluster-replica", "--cluster-primary-id", shard.primary.id)
				shard.servers = append(shard.servers, s)
			}
		}
	}
	o.awaitShards()
	for _, shard := range shards {
		successor := shard.serverOn(shard.targets[0])
		for _, s := range shard.servers {
			o.promote(successor)
			if !slices.Contains(shard.targets, s.machine) || s != shard.serverOn(s.machine) {
				o.remove(s, successor)
			}
		}
	}
}

// planCopies sets the targets of the shards, with as few changes as possible.
func (o *nativeOperator) planCopies(shards []*nativeShard) {
	copies := map[*machine]int{}
	for _, shard := range shards {
		for _, m := range o.members {
			if shard.serverOn(m) != nil {
				shard.targets = append(shard.targets, m)
				copies[m]++
			}
		}
	}
	byCopies := func(x, y *machine) int { return cmp.Compare(copies[x], copies[y]) }
	emptiestOther := func(shard *nativeShard) *machine {
		isTarget := func(m *machine) bool { return slices.Contains(shard.targets, m) }
		return slices.MinFunc(slices.DeleteFunc(slices.Clone(o.members), isTarget), byCopies)
	}
	for _, shard := range shards {
		for len(shard.targets) < scaleCopies {
			to := emptiestOther(shard)
			shard.targets = append(shard.targets, to)
			copies[to]++
		}
	}
	for changed := len(o.members) > scaleCopies; changed; {
		changed = false
		for _, shard := range shards {
			if from, to := slices.MaxFunc(shard.targets, byCopies), emptiestOther(shard); copies[from] > copies[to]+1 {
				shard.targets[slices.Index(shard.targets, from)] = to
				copies[from]--
				copies[to]++
				changed = true
			}
		}
	}
}

// planPrimaries orders the targets of each shard. A primary stays unless that leaves the machines uneven.
func planPrimaries(shards []*nativeShard) {
	primaries := map[*machine]int{}
	choose := func(shard *nativeShard, m *machine) {
		i := max(slices.Index(shard.targets, m), 0)
		shard.targets[0], shard.targets[i] = shard.targets[i], shard.targets[0]
		primaries[shard.targets[0]]++
	}
	for _, shard := range shards {
		choose(shard, shard.primary.machine)
	}
	for changed := true; changed; {
		changed = false
		for _, shard := range shards {
			from := shard.targets[0]
			to := slices.MinFunc(shard.targets, func(x, y *machine) int { return primaries[x] - primaries[y] })
			if primaries[from] > primaries[to]+1 {
				primaries[from]--
				choose(shard, to)
				changed = true
			}
		}
	}
}

func (s *nativeShard) serverOn(m *machine) *nativeServer {
	if i := slices.IndexFunc(s.servers, func(s *nativeServer) bool { return s.machine == m }); i >= 0 {
		return s.servers[i]
	}
	return nil
}

// awaitShards returns the shards, once each server is a primary with slots or streams from one.
func (o *nativeOperator) awaitShards() (shards []*nativeShard) {
	o.AwaitWithin(scalePatience, "the replicas", func() error {
		byHistory := map[string]*nativeShard{}
		for _, s := range o.servers {
			state, err := o.replicationOf(s)
			if h := state.holding(); err != nil || h.primaries+h.replicas == 0 {
				return errors.Join(err, fmt.Errorf("%s does not stream", s.address))
			}
			shard := cmp.Or(byHistory[state["master_replid"]], &nativeShard{})
			byHistory[state["master_replid"]] = shard
			shard.servers = append(shard.servers, s)
			if state["role"] == "master" {
				shard.primary = s
			}
		}
		shards = slices.Collect(maps.Values(byHistory))
		lacksPrimary := func(s *nativeShard) bool { return s.primary == nil }
		if len(shards) != *scaleShards || slices.ContainsFunc(shards, lacksPrimary) {
			return fmt.Errorf("got %d histories, want %d with a primary each", len(shards), *scaleShards)
		}
		return nil
	})
	return shards
}

// promote makes a server the primary of its shard, unless it is that already.
func (o *nativeOperator) promote(s *nativeServer) {
	isPrimary := func() error {
		state, err := o.replicationOf(s)
		return errors.Join(err, rig.Contains(state["role"], "master"))
	}
	if isPrimary() == nil {
		return
	}
	o.typed["CLUSTER FAILOVER"]++
	o.Await("the switchover to "+s.address, func() error {
		const attemptTime = 6 * time.Second // a server gives up after 5 s
		_, err := o.call(s, "CLUSTER", "FAILOVER")
		if failed := rig.Poll(o.Context(), attemptTime, 100*time.Millisecond, isPrimary); failed != nil {
			return errors.Join(err, failed)
		}
		return nil
	})
}

func (o *nativeOperator) remove(s, via *nativeServer) {
	o.run("valkey-cli --cluster del-node", "--cluster", "del-node", via.address, s.id)
	o.typed["stop a server"]++
	s.process.Stop(syscall.SIGKILL)
	o.servers = slices.DeleteFunc(o.servers, func(other *nativeServer) bool { return other == s })
}

func (o *nativeOperator) startServer(m *machine) *nativeServer {
	o.typed["start a server"]++
	o.started++
	port := strconv.Itoa(7000 + o.started)
	o.Must(os.Mkdir(m.Path(port), 0o755))
	args := slices.Concat(o.network.Enter(slices.Index(o.machines, m)), []string{
		filepath.Join(binDir, "valkey-server"), "--bind", m.IP, "--port", port, "--dir", m.Path(port),
		"--requirepass", password, "--primaryauth", password,
		"--cluster-enabled", "yes", "--cluster-node-timeout", "1500",
		"--cluster-require-full-coverage", "no", // the other shards serve during a failover
		"--cluster-allow-replica-migration", "no", // it ignores machines
		"--repl-diskless-sync-delay", "0", // as under Cairn
	})
	s := &nativeServer{machine: m, address: m.IP + ":" + port}
	s.process = m.Spawn(exec.Command(args[0], args[1:]...), port+".log")
	o.Await("the server at "+s.address, func() (err error) {
		s.id, err = redis.String(o.call(s, "CLUSTER", "MYID"))
		return err
	})
	o.servers = append(o.servers, s)
	return s
}

// run counts a command of valkey-cli, and repeats it until it succeeds. It refuses to act while servers disagree.
func (o *nativeOperator) run(name string, args ...string) {
	o.typed[name]++
	o.Await(name, func() error {
		args := append([]string{"--no-auth-warning", "-a", password}, args...)
		_, err := rig.Output(exec.CommandContext(o.Context(), filepath.Join(binDir, "valkey-cli"), args...))
		return err
	})
}

// send is like run for a command of a server.
func (o *nativeOperator) send(s *nativeServer, command, argument string) {
	o.typed[command]++
	name, subcommand, _ := strings.Cut(command, " ")
	o.Await(command, func() error {
		_, err := o.call(s, name, subcommand, argument)
		return err
	})
}

func (o *nativeOperator) replicationOf(s *nativeServer) (serverState, error) {
	text, err := redis.String(o.call(s, "INFO", "replication"))
	return parseServerState(text), err
}

func (o *nativeOperator) call(s *nativeServer, command string, args ...any) (any, error) {
	conn, err := o.dialServer(s.address)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	return conn.Do(command, args...)
}
