//go:build servers

package valkey_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
	"unsafe"

	"github.com/gomodule/redigo/redis"
	"golang.org/x/sys/unix"

	"github.com/cairndb/cairn/agents/valkey"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/process"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// server is one Valkey with the module. The test stands in for the agent, and writes the lease file itself.
type server struct {
	*testing.T
	dir, address string
	process      *process.Process
	conn         redis.Conn // the agent's
	lease        []atomic.Uint64
}

// The words of the lease file.
const (
	leaseDeadline = 2
	leaseEpoch    = 3
	leasePatience = 3 + 1<<17
)

func startServer(t *testing.T, args ...string) *server {
	return startWrappedServer(t, nil /* wrapper */, args...)
}

// startWrappedServer starts a server with a command such as valgrind before it.
func startWrappedServer(t *testing.T, wrapper []string, args ...string) *server {
	s := &server{T: t, dir: t.TempDir(), address: freeport.Address(t)}
	file, err := os.Create(filepath.Join(s.dir, "lease"))
	s.must(nil, err)
	defer file.Close()
	s.must(nil, file.Truncate(8*(leasePatience+1)))
	mem, err := unix.Mmap(int(file.Fd()), 0, 8*(leasePatience+1), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	s.must(nil, err)
	s.lease = unsafe.Slice((*atomic.Uint64)(unsafe.Pointer(&mem[0])), leasePatience+1)
	s.lease[leasePatience].Store(uint64(patience))

	host, port, _ := strings.Cut(s.address, ":")
	launcher := process.Launcher{LogFile: filepath.Join(s.dir, "log")}
	args = slices.Concat(wrapper, []string{
		filepath.Join(binDir, "valkey-server"),
		"--bind", host, "--port", port, "--dir", s.dir, "--save", "", "--enable-debug-command", "yes",
		"--replicaof", "127.0.0.1", "0", "--replica-serve-stale-data", "no", "--repl-diskless-sync-delay", "0",
		"--user", "cairn", "on", "nopass", "~*", "&*", "+@all", "--primaryuser", "cairn", "--primaryauth", "any",
		"--loadmodule", filepath.Join(tools, "cairn-valkey.so"), file.Name(), "0",
	}, args)
	s.process, err = launcher.Start(t.Context(), exec.Command(args[0], args[1:]...))
	s.must(nil, err)
	t.Cleanup(func() {
		if err := s.process.Err(); err != nil {
			log, _ := os.ReadFile(launcher.LogFile) // without it, the error has only the log's end
			_, report, _ := strings.Cut(string(log), "BUG REPORT START")
			t.Errorf("the server has exited: %v%.3000s", err, report)
		}
		_ = s.process.Stop(context.Background(), 0 /* limit */)
	})
	s.await("the server", func() bool {
		s.conn, err = redis.Dial("tcp", s.address, redis.DialReadTimeout(patience),
			redis.DialUsername("cairn"), redis.DialPassword("any"))
		return err == nil
	})
	s.await("the end of loading", func() bool { return s.has("loading:0") })
	return s
}

// startPrimary returns a server that leads at epoch 1.
func startPrimary(t *testing.T, args ...string) *server {
	t.Parallel()
	s := startServer(t, args...)
	s.lead(1)
	return s
}

func (s *server) lead(epoch uint64) {
	s.must(s.asAgent("CAIRN.LEAD", epoch))
	s.grant(epoch, time.Hour)
}

func (s *server) grant(epoch uint64, d time.Duration) {
	s.lease[leaseDeadline].Store(uint64(s.sinceBoot() + d))
	s.lease[leaseEpoch].Store(epoch)
}

// lapse ends the lease now. The module holds clients for the given time, and a moment longer.
func (s *server) lapse(wait time.Duration) {
	s.lease[leasePatience].Store(uint64(wait))
	s.lease[leaseDeadline].Store(uint64(s.sinceBoot()))
}

func (s *server) sinceBoot() time.Duration {
	var now unix.Timespec
	s.must(nil, unix.ClockGettime(unix.CLOCK_BOOTTIME, &now))
	return time.Duration(now.Nano())
}

func (s *server) follow(primary *server) {
	host, port, _ := strings.Cut(primary.address, ":")
	s.must(s.asAgent("REPLICAOF", host, port))
}

// asAgent runs a command through the module.
func (s *server) asAgent(args ...any) (any, error) { return s.conn.Do("CAIRN.DO", args...) }

func (s *server) has(field string) bool {
	text, _ := redis.String(s.asAgent("INFO"))
	return strings.Contains(text, "\n"+field)
}

// awaitHeld waits until the server has read a command of a client, and holds its clients.
func (s *server) awaitHeld(command string) {
	s.await("the client to be held", func() bool {
		clients, _ := redis.String(s.asAgent("CLIENT", "LIST"))
		return strings.Contains(clients, " cmd="+command+" ") && s.has("paused_actions:all")
	})
}

func (s *server) dial() redis.Conn {
	conn, err := redis.Dial("tcp", s.address, redis.DialReadTimeout(patience))
	s.must(nil, err)
	s.Cleanup(func() { _ = conn.Close() })
	return conn
}

func (s *server) await(what string, holds func() bool) {
	s.Helper()
	ctx, cancel := context.WithTimeout(s.Context(), patience)
	defer cancel()
	if err := tasks.Poll(ctx, func() (bool, error) { return holds(), s.process.Err() }); err != nil {
		s.Fatalf("waiting for %s: %v", what, err)
	}
}

func (s *server) must(_ any, err error) {
	s.Helper()
	if err != nil {
		s.Fatal(err)
	}
}

//test:ci
//test:sanitizers
func TestModuleHoldsClientsWhileLeaseIsLate(t *testing.T) {
	s := startPrimary(t)
	client := s.dial()
	s.must(client.Do("SET", "expires", 1, "PX", 20)) // a deletion during a hold would crash the server
	s.lapse(patience)
	s.must(nil, errors.Join(client.Send("INCR", "n"), client.Flush()))
	s.awaitHeld("incr")
	if !s.has("rdb_changes_since_last_save:1\r") {
		t.Error("a write has run without the lease")
	}
	s.grant(2, time.Hour)
	if !s.has("paused_actions:all") {
		t.Error("the lease of another epoch has ended the hold")
	}
	s.grant(1, time.Hour)
	if n, err := redis.Int(client.Receive()); n != 1 {
		t.Errorf("after the lease has returned: got %d, %v, want 1", n, err)
	}
}

// The first lease arrives only after the agent has synced its files. Until then, the node leads nothing, so the lease
// file asks for no patience.
//
//test:ci
//test:sanitizers
func TestModuleHoldsClientsUntilFirstLease(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.lease[leasePatience].Store(0)
	s.must(s.asAgent("CAIRN.LEAD", 1))
	s.must(s.asAgent("DEBUG", "SLEEP", 1)) // as long as a slow sync
	if !s.has("role:master") || !s.has("paused_actions:all") {
		t.Fatal("the server has not waited for its first lease")
	}
	s.grant(1, time.Hour)
	s.must(s.dial().Do("SET", "a", 1))

	s.must(s.asAgent("REPLICAOF", "127.0.0.1", 0))
	s.must(s.asAgent("CAIRN.LEAD", 2))
	s.await("the end of a role that never gets a lease", func() bool { return s.has("role:slave") })
}

//test:ci
//test:sanitizers
func TestModuleRefusesClientsAfterLease(t *testing.T) {
	s := startPrimary(t)
	reader, idle := s.dial(), s.dial()
	s.lapse(0)
	if reply, err := reader.Do("GET", "a"); err == nil {
		t.Errorf("a read: got %v, want an error", reply)
	}
	if _, err := idle.Receive(); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Error("an idle client was not disconnected")
	}

	s.grant(1, time.Hour)
	if _, err := s.asAgent("CAIRN.LEAD", 1); err == nil {
		t.Error("the server was promoted twice in one epoch")
	}
	s.must(s.conn.Do("REPLICAOF", "NO", "ONE"))
	if reply, err := s.dial().Do("SET", "a", 1); err == nil {
		t.Errorf("a write after a promotion by hand: got %v, want an error", reply)
	}
}

//test:ci
func TestAgentRefusesOlderModule(t *testing.T) {
	cfg := valkey.Config{BinDir: binDir, Module: filepath.Join(tools, "cairn-valkey.so")}
	cfg.Directory = t.TempDir()
	if err := valkey.Check(t.Context(), cfg); err != nil {
		t.Fatal("the present module:", err)
	}
	cfg.Module = filepath.Join(cfg.Directory, "older.so")
	if err := supervisor.CompileModule(t.Context(), os.DirFS("module"), cfg.Module, "-DMODULE_VERSION=1"); err != nil {
		t.Fatal(err)
	}
	if err := valkey.Check(t.Context(), cfg); !strings.Contains(fmt.Sprint(err), "install-module") {
		t.Errorf("got %v, want an error that names install-module", err)
	}
}

//test:ci
//test:sanitizers
func TestModuleReservesConnectionsForAgentsAndReplicas(t *testing.T) {
	s := startPrimary(t, "--maxclients", "20")
	for range 20 - 16 - 1 { // the agent has one connection
		s.must(s.dial().Do("SET", "a", 1))
	}
	for _, command := range []string{"GET a", "AUTH default any", "HELLO 3", "CONFIG GET port"} {
		conn := s.send(command)
		if _, err := conn.Receive(); fmt.Sprint(err) != "ERR max number of clients reached" {
			t.Errorf("%s: got %v, want the error of a full server", command, err)
		}
		s.wantClosed(command, conn)
	}
	agent, impostor, silent := s.send("AUTH cairn any"), s.send("AUTH cairn-other wrong"), s.dial()
	s.must(agent.Receive())
	if _, err := impostor.Receive(); err == nil {
		t.Fatal("a wrong password was accepted")
	}
	s.wantClosed("a client whose login has failed", impostor)
	s.wantClosed("a client that sends nothing", silent)
	s.must(agent.Do("PING"))

	replica := startServer(t)
	replica.follow(s)
	replica.await("the link", func() bool { return replica.has("master_link_status:up") })
}

// The module closes a connection by logging it out, and a script has the rights of its client's present user.
//
//test:ci
//test:sanitizers
func TestModuleRefusalGrantsNoRightsOfDefaultUser(t *testing.T) {
	s := startPrimary(t, "--user", "shop", "on", "nopass", "~shop:*", "+@all")
	conn := s.dial()
	s.must(conn.Do("AUTH", "shop", "any"))
	s.must(conn.Do("MULTI"))
	s.must(conn.Do("CAIRN.FULL"))
	s.must(conn.Do("EVAL", "return redis.call('SET', 'forbidden', 1)", 0))
	s.must(conn.Do("EXEC"))
	if n, err := redis.Int(s.dial().Do("EXISTS", "forbidden")); n != 0 || err != nil {
		t.Errorf("got %d keys, %v, want none that the user's rules forbid", n, err)
	}
}

// send sends commands from a new client, without waiting for their replies.
func (s *server) send(commands ...string) redis.Conn {
	conn := s.dial()
	for _, command := range commands {
		words := strings.Fields(command)
		s.must(nil, conn.Send(words[0], redis.Args{}.AddFlat(words[1:])...))
	}
	s.must(nil, conn.Flush())
	return conn
}

// wantClosed fails unless the server closes a connection without a further reply.
func (s *server) wantClosed(what string, conn redis.Conn) {
	s.Helper()
	if reply, err := conn.Receive(); conn.Err() == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		s.Errorf("%s: got %v, %v, want a closed connection", what, reply, err)
	}
}

// Frameworks connect again after a closed connection, but exit after UNBLOCKED, MASTERDOWN or EXECABORT.
//
//test:ci
//test:sanitizers
func TestModuleSendsNoErrorsAtDemotion(t *testing.T) {
	for name, demote := range map[string]func(*server){
		"switchover": func(s *server) { s.must(s.asAgent("REPLICAOF", "127.0.0.1", 0)) },
		"lost lease": func(s *server) { s.lapse(0) },
	} {
		for _, threads := range []string{"1", "3"} {
			t.Run(name+",io-threads="+threads, func(t *testing.T) {
				s := startPrimary(t, "--io-threads", threads, "--io-threads-always-active", "yes")
				clients := map[string]redis.Conn{}
				for _, blocking := range []string{"BRPOP jobs 0", "XREAD BLOCK 0 STREAMS log $", "WAIT 1 0"} {
					clients[blocking] = s.send(blocking)
				}
				s.await("the blocked clients", func() bool { return s.has("blocked_clients:3\r") })
				s.lapse(patience)
				for _, held := range []string{"get a", "incr a", "ping", "publish news 1", "subscribe news"} {
					clients[held] = s.send(held)
					s.awaitHeld(strings.Fields(held)[0])
				}
				demote(s)
				for command, conn := range clients {
					s.wantClosed(command, conn)
				}
			})
		}
	}
}

// A client can reach a former primary as long as any agent names it, and a server restarts in the same state.
//
//test:ci
//test:sanitizers
func TestDetachedServerAnswersOnlyMonitoring(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	for _, command := range []string{"PING", "GET a", "BRPOP jobs 0", "MULTI", "PUBLISH news 1", "SUBSCRIBE news"} {
		s.wantClosed(command, s.send(command))
	}
	for _, command := range []string{"AUTH default any", "HELLO", "INFO", "ROLE", "CLIENT SETNAME a", "SLOWLOG LEN"} {
		if _, err := s.send(command).Receive(); err != nil {
			t.Errorf("%s: %v", command, err)
		}
	}
}

// A message that is published on a replica would reach only the subscribers of that replica.
//
//test:ci
//test:sanitizers
func TestReplicaDisconnectsPublishers(t *testing.T) {
	primary := startPrimary(t)
	replica := startServer(t)
	replica.follow(primary)
	replica.await("the replica", func() bool { return replica.has("master_link_status:up") })
	subscriber := replica.dial()
	replica.must(subscriber.Do("SUBSCRIBE", "news"))
	for _, command := range []string{"PUBLISH a 1", "SPUBLISH a 1", "EVAL return(redis.call('publish','a',1)) 0"} {
		replica.wantClosed(command, replica.send(command))
	}
	replica.must(replica.dial().Do("PUBLISH", "__sentinel__:hello", "from a Sentinel that is being replaced"))
	replica.must(replica.dial().Do("GET", "a"))
	primary.must(primary.dial().Do("PUBLISH", "news", "replicated"))
	if message, err := redis.Strings(subscriber.Receive()); !slices.Contains(message, "replicated") {
		t.Errorf("the subscriber of the replica: got %q, %v, want the primary's message", message, err)
	}
}

//test:ci
//test:sanitizers
func TestModuleDelaysWritesWhileGuarded(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.must(s.asAgent("CAIRN.LEAD", 1))
	s.must(s.asAgent("CAIRN.GUARD", "on"))
	writer := s.send("INCR n")
	s.awaitHeld("incr")
	s.grant(1, time.Hour)
	replica := startServer(t)
	replica.follow(s)
	replica.await("the replica", func() bool { return replica.has("master_link_status:up") })
	if n, err := s.dial().Do("GET", "n"); n != nil || err != nil {
		t.Errorf("a read under the guard: got %v, %v, want no value", n, err)
	}
	if _, err := s.dial().Do("CAIRN.GUARD", "off"); err == nil {
		t.Error("an application has lowered the guard")
	}

	s.lapse(patience)
	s.must(s.asAgent("CAIRN.GUARD", "off"))
	if !s.has("paused_actions:all") || !s.has("rdb_changes_since_last_save:0\r") {
		t.Error("the end of the guard has released a write without the lease")
	}
	s.grant(1, time.Hour)
	if n, err := redis.Int(writer.Receive()); n != 1 {
		t.Errorf("the delayed write: got %d, %v, want 1", n, err)
	}
}

// A command may begin under the lease, or be released by it, and then wait behind a slow one.
//
//test:ci
//test:sanitizers
func TestModuleDropsRepliesLongAfterLease(t *testing.T) {
	for _, held := range []bool{false, true} {
		t.Run(fmt.Sprint("held=", held), func(t *testing.T) {
			s := startPrimary(t)
			client := s.dial()
			send := func() { s.must(nil, errors.Join(client.Send("DEBUG", "SLEEP", 3), client.Flush())) }
			if held {
				s.lapse(patience)
				send()
				s.awaitHeld("debug")
			}
			s.grant(1, time.Second)
			s.lease[leasePatience].Store(0)
			if !held {
				send()
			}
			if reply, err := client.Receive(); err == nil {
				t.Errorf("got the reply %v, want a closed connection", reply)
			}
		})
	}
}

//test:ci
//test:sanitizers
func TestModuleRefusesToDetachWhileLoading(t *testing.T) {
	primary := startPrimary(t)
	primary.must(primary.conn.Do("DEBUG", "POPULATE", 2000, "key", 100))
	replica := startServer(t, "--key-load-delay", "1000", "--loading-process-events-interval-bytes", "1024")
	replica.follow(primary)
	replica.await("the loading", func() bool { return replica.has("loading:1") })
	if _, err := replica.asAgent("REPLICAOF", "127.0.0.1", 0); err == nil {
		t.Error("got no error")
	}
	replica.await("the end of loading", func() bool { return replica.has("master_link_status:up") })
}

//test:ci
//test:sanitizers
func TestModuleKeepsPasswordsOutOfSlowLog(t *testing.T) {
	s := startPrimary(t, "--slowlog-log-slower-than", "0")
	s.must(s.asAgent("CONFIG", "SET", "primaryauth", "hunter2"))
	log, err := s.conn.Do("SLOWLOG", "GET", -1)
	if text := fmt.Sprintf("%s", log); err != nil || strings.Contains(text, "hunter2") {
		t.Errorf("got %s, %v", text, err)
	}
}

// Each script and each transaction increments two keys. The lease is late or over at random moments, also in the middle
// of a slow script. The keys must stay equal on the primary and on its replica, and no late lease may cause an error.
//
//test:ci
//test:sanitizers
func TestNoScriptOrTransactionIsHalfApplied(t *testing.T) {
	for _, threads := range []string{"1", "3"} {
		t.Run("io-threads="+threads, func(t *testing.T) {
			primary := startPrimary(t, "--io-threads", threads, "--io-threads-always-active", "yes",
				"--busy-reply-threshold", "1")
			replica := startServer(t, "--replica-serve-stale-data", "yes")
			replica.follow(primary)
			replica.await("the replica", func() bool { return replica.has("master_link_status:up") })
			ctx, stop := context.WithCancel(t.Context())
			var clients sync.WaitGroup
			defer clients.Wait()
			defer stop()
			var done, failed atomic.Int64
			for kind := range 4 {
				clients.Go(func() { incrementBoth(ctx, primary.address, kind, &done, &failed) })
			}
			awaitProgress := func() {
				before := done.Load()
				primary.await("progress", func() bool { return done.Load() > before+rand.Int64N(20) })
			}
			for range 40 {
				awaitProgress()
				primary.lapse(patience)
				primary.await("a hold", func() bool { return primary.has("paused_actions:all") })
				primary.grant(1, time.Hour)
			}
			if failed.Load() > 0 {
				t.Errorf("late leases have caused %d errors", failed.Load())
			}
			const readBoth = "return (redis.call('get', 'a') or 0) - (redis.call('get', 'b') or 0)"
			for epoch := uint64(2); epoch < 12; epoch++ {
				awaitProgress()
				primary.lapse(0)
				if epoch%2 == 0 { // as in a switchover
					primary.await("the demotion", func() bool {
						_, err := primary.asAgent("REPLICAOF", "127.0.0.1", 0)
						return err == nil
					})
				}
				primary.await("the demotion", func() bool { return primary.has("role:slave") })
				difference, err := redis.Int(replica.conn.Do("EVAL_RO", readBoth, 0))
				if difference != 0 || err != nil {
					t.Fatalf("on the replica, the keys differ by %d (%v)", difference, err)
				}
				primary.lease[leasePatience].Store(uint64(patience))
				primary.lead(epoch)
			}
			stop()
			clients.Wait()
			primary.must(primary.dial().Do("WAIT", 1, 0))
			replica.await("the replica", func() bool { return replica.has("master_link_status:up") })
			for _, s := range []*server{primary, replica} {
				if difference, err := redis.Int(s.dial().Do("EVAL_RO", readBoth, 0)); difference != 0 || err != nil {
					t.Errorf("after %d increments, the keys differ by %d (%v)", done.Load(), difference, err)
				}
			}
		})
	}
}

// incrementBoth increments the keys a and b together until ctx ends, in one of four ways.
func incrementBoth(ctx context.Context, address string, kind int, done, failed *atomic.Int64) {
	const script = "redis.call('incr', 'a') for i = 1, tonumber(ARGV[1]) do end return redis.call('incr', 'b')"
	for tasks.Wait(ctx, time.Millisecond) == nil {
		conn, err := redis.Dial("tcp", address, redis.DialReadTimeout(patience))
		for err == nil && tasks.Wait(ctx, 2*time.Millisecond) == nil {
			switch kind {
			case 0:
				_, err = conn.Do("EVAL", script, 0, 0)
			case 1: // slow enough that the server lets other clients reach the filter
				_, err = conn.Do("EVAL", script, 0, 500_000)
			case 2:
				_ = errors.Join(conn.Send("MULTI"), conn.Send("INCR", "a"), conn.Send("INCR", "b"))
				_, err = conn.Do("EXEC")
			default: // the state may change between any two of these commands
				for _, command := range [][]any{{"MULTI"}, {"INCR", "a"}, {"INCR", "b"}, {"EXEC"}} {
					if err == nil {
						_, err = conn.Do(command[0].(string), command[1:]...)
					}
				}
			}
			if err == nil {
				done.Add(1)
			} else if !strings.Contains(fmt.Sprint(err), "BUSY") {
				failed.Add(1)
			}
		}
		if conn != nil {
			_ = conn.Close()
		}
	}
}

//test:ci
//test:sanitizers
func TestModuleDoesNotCountJoiningCopyInWait(t *testing.T) {
	primary := startPrimary(t)
	joining := startServer(t, "--replica-announce-ip", "127.0.0.1")
	primary.must(primary.asAgent("CAIRN.VOTERS", elsewhere))
	joining.follow(primary)
	joining.await("the link", func() bool { return joining.has("master_link_status:up") })
	conn := primary.dial()
	primary.must(conn.Do("SET", "a", 1))
	if confirmed, err := redis.Int(conn.Do("WAIT", 1, 1500)); confirmed != 0 || err != nil {
		t.Errorf("while the copy joins: got %d, %v, want 0", confirmed, err)
	}
	primary.must(primary.asAgent("CAIRN.VOTERS", joining.address))
	if confirmed, err := redis.Int(conn.Do("WAIT", 1, 0)); confirmed != 1 {
		t.Errorf("when the copy votes: got %d, %v, want 1", confirmed, err)
	}
}
