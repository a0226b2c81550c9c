//go:build servers

package valkey_test

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/agents/valkey"
	"github.com/cairndb/cairn/shard"
)

// This file has the random tests of the module. Run them under tools/sanitize.sh too. A seed fixes what the clients
// send, but not how the servers interleave it.

var (
	fuzzSeed  = flag.Uint64("slots-seed", 1, "the seed of TestSlotsSurvive...")
	fuzzSteps = flag.Int("slots-steps", 20_000, "the number of steps of TestSlotsSurviveRandomClients")
)

// fuzzUsers are the rules of the users as whom the clients log in.
var fuzzUsers = []string{
	"~* &* +@all",
	"~* &* +@all -discard",
	"~* &* +@all -exec",
	"~* &* +@all -multi",
	"~* &* +@all -@scripting -cluster -info",
	"~{b}* +@all",
	"~* +@read +@transaction +@connection",
}

// These commands may occur within a transaction. refusedCommands must abort it, and otherCommands may or may not.
var (
	refusedCommands = []string{
		"SET x 1", "MSET a 1 x 1", "MSET a 1 c 1", "MSETEX 1 x 1", "RENAME a x", "ZUNIONSTORE x 1 a", "XADD x * f 1",
		"XGROUP CREATE x g $ MKSTREAM", "SORT a STORE x", "PUBLISH news 1", "SPUBLISH x 1", "sEt x 1",
		"EVAL return_server.call('set',KEYS[1],1) 1 x", "SET", "NO-SUCH-COMMAND x",
	}
	otherCommands = []string{
		"PING", "GET a", "SET a 1", "SET c 1", "DBSIZE", "INFO cluster", "CLUSTER SLOTS", "CLUSTER NODES", "CLUSTER",
		"ASKING", "READONLY", "READWRITE", "WATCH a", "UNWATCH", "MULTI extra", "DISCARD extra", "SELECT 1",
		"SORT a BY w*", "SPUBLISH a 1", "BLPOP b 0.001", "CAIRN.MOVED 1", "CAIRN.REPLY +OK", "CAIRN.REPLY",
		"EVAL return_server.call('set',ARGV[1],1) 0 x", "EVAL return_server.pcall('set',ARGV[1],1) 1 a x",
		"EVAL return_server.call('copy',KEYS[1],ARGV[1]) 1 a x", "EVAL_RO return_server.call('info') 0",
		"EVAL return_server.pcall('cairn.moved',1) 0", "EVAL return_server.pcall('cairn.cluster','slots') 0",
		"EVAL return(1) 9 a", "EVAL return(1) -1",
	}
)

// fuzzTransaction adds the numbers below size to a set. Only its client's reader changes isOpened and isCommitted.
type fuzzTransaction struct {
	key         string
	size        int
	mustAbort   bool
	isOpened    bool // MULTI has succeeded; otherwise the other commands run one by one, as on any server
	isCommitted bool
	lines       []string
}

// fuzzCommand is a line for sendLine. onReply may be nil.
type fuzzCommand struct {
	line    string
	onReply func(reply any, err error)
}

// fuzzClient sends commands without waiting for their replies, because a server may hold it.
type fuzzClient struct {
	conn    redis.Conn
	planned []fuzzCommand
	sent    chan fuzzCommand
	closed  chan struct{} // when the server has closed the connection
}

// fuzzer plays the clients and the agents of a shard.
type fuzzer struct {
	*testing.T
	random       *rand.Rand
	pair         shardPair
	epoch        uint64
	clients      [8]*fuzzClient
	readers      sync.WaitGroup
	transactions []*fuzzTransaction
	faults       map[string]int
}

func pick[T any](random *rand.Rand, all ...T) T { return all[random.IntN(len(all))] }

// connect returns a client of one of the servers.
func (f *fuzzer) connect() *fuzzClient {
	c := &fuzzClient{
		conn:   pick(f.random, f.pair.primary, f.pair.primary, f.pair.replica).dial(),
		sent:   make(chan fuzzCommand, *fuzzSteps*maxBurst),
		closed: make(chan struct{}),
	}
	f.readers.Go(func() {
		defer close(c.closed)
		defer c.conn.Close()
		for command := range c.sent {
			reply, err := c.conn.Receive()
			if formatReply(reply, err) == "closed" {
				return
			} else if command.onReply != nil {
				command.onReply(reply, err)
			}
		}
	})
	return c
}

// plan returns the next commands of a client. They leave no transaction open, except if EXEC and DISCARD are denied.
func (f *fuzzer) plan() []fuzzCommand {
	switch f.random.IntN(10) {
	case 0:
		return []fuzzCommand{{line: "RESET"}}
	case 1:
		return []fuzzCommand{{line: fmt.Sprintf("AUTH user%d any", f.random.IntN(len(fuzzUsers)))}}
	case 2, 3:
		return []fuzzCommand{{line: pick(f.random, pick(f.random, refusedCommands, otherCommands)...)}}
	}
	tr := &fuzzTransaction{size: 2 + f.random.IntN(3)}
	tr.key = fmt.Sprint(pick(f.random, "{b}", "{b}", "{b}", "{f}", "{a}"), "transaction", len(f.transactions))
	f.transactions = append(f.transactions, tr)
	for i := range tr.size {
		if f.random.IntN(12) == 0 {
			tr.lines = append(tr.lines, pick(f.random, refusedCommands...))
			tr.mustAbort = true
		} else if f.random.IntN(6) == 0 {
			tr.lines = append(tr.lines, pick(f.random, otherCommands...))
		}
		const script = "EVAL return_server.call('sadd',KEYS[1],ARGV[1]) 1"
		tr.lines = append(tr.lines, fmt.Sprint(pick(f.random, "SADD", "SADD", script), " ", tr.key, " ", i))
	}
	commands := []fuzzCommand{{line: "MULTI", onReply: func(reply any, _ error) { tr.isOpened = reply == "OK" }}}
	for _, line := range tr.lines {
		commands = append(commands, fuzzCommand{line: line})
	}
	if f.random.IntN(10) == 0 {
		tr.mustAbort = true
		return append(commands, fuzzCommand{line: "DISCARD"}, fuzzCommand{line: "RESET"})
	}
	return append(commands, fuzzCommand{line: "EXEC", onReply: func(reply any, _ error) {
		_, tr.isCommitted = reply.([]any)
	}})
}

// maxBurst is the number of commands that a client may send in one step.
const maxBurst = 6

// runClients lets clients take some steps.
func (f *fuzzer) runClients(steps int) {
	for range steps {
		c := &f.clients[f.random.IntN(len(f.clients))]
		if *c != nil && f.random.IntN(500) == 0 {
			close((*c).sent)
			*c = nil
		}
		if *c != nil {
			select {
			case <-(*c).closed:
				*c = nil
			default:
			}
		}
		if *c == nil {
			*c = f.connect()
		}
		f.send(*c, 1+f.random.IntN(maxBurst))
	}
}

func (f *fuzzer) send(c *fuzzClient, count int) {
	for range count {
		if len(c.planned) == 0 {
			c.planned = f.plan()
		}
		_ = sendLine(c.conn, c.planned[0].line) // the reader notices a closed connection
		c.sent <- c.planned[0]
		c.planned = c.planned[1:]
	}
}

// changeRole injects a fault. Clients take steps between its stages. No fault loses a write.
func (f *fuzzer) changeRole() {
	old, next := f.pair.primary, f.pair.replica
	fault := pick(f.random, "switchover", "switchover", "cancelled switchover", "late lease", "lost lease", "guard")
	f.faults[fault]++
	someClients := func() { f.runClients(f.random.IntN(20)) }
	switch fault {
	case "guard":
		old.must(old.asAgent("CAIRN.GUARD", "on"))
		someClients()
		old.must(old.asAgent("CAIRN.GUARD", "off"))
		return
	case "switchover", "cancelled switchover":
		old.yield()
	default:
		old.lapse(patience)
	}
	someClients()
	if fault == "cancelled switchover" || fault == "late lease" {
		old.grant(f.epoch, time.Hour)
		return
	}
	old.must(old.asAgent("REPLICAOF", "127.0.0.1", 0))
	someClients()
	offset := replicationField(old, "master_repl_offset")
	next.await("the successor", func() bool { return replicationField(next, "master_repl_offset") == offset })
	next.must(next.asAgent("REPLICAOF", "127.0.0.1", 0))
	someClients()
	f.epoch++
	next.must(next.asAgent("CAIRN.LEAD", f.epoch))
	someClients()
	next.grant(f.epoch, time.Hour)
	f.pair = shardPair{primary: next, replica: old}
	f.pair.writeMaps(shard.Epoch(f.epoch))
	someClients()
	old.follow(next)
	old.await("the link", func() bool { return old.has("master_link_status:up") })
}

// replicationField returns a field of INFO REPLICATION.
func replicationField(s *server, name string) string {
	_, rest, _ := strings.Cut(formatReply(s.asAgent("INFO", "replication")), "\n"+name+":")
	value, _, _ := strings.Cut(rest, "\r")
	return value
}

// check looks for foreign keys and torn transactions, and returns the number of those that have committed.
func (f *fuzzer) check() (committed int) {
	for _, s := range []*server{f.pair.primary, f.pair.replica} {
		keys, err := redis.Strings(s.asAgent("KEYS", "*"))
		s.must(nil, err)
		for _, key := range keys {
			if valkey.SlotOf(key) >= 8192 {
				f.Errorf("a server has the key %s of another shard", key)
			}
		}
	}
	for _, tr := range f.transactions {
		size, err := redis.Int(f.pair.primary.asAgent("SCARD", tr.key))
		f.pair.primary.must(nil, err)
		isTorn := size != 0 && (size != tr.size || tr.mustAbort)
		if tr.isOpened && (isTorn || tr.isCommitted && size == 0) {
			f.Errorf("the transaction %q (committed: %t) has added %d members", tr.lines, tr.isCommitted, size)
		}
		if tr.isCommitted {
			committed++
		}
	}
	return committed
}

// TestSlotsSurviveRandomClients mixes transactions, scripts, users and changes of role.
//
//test:ci
//test:sanitizers
func TestSlotsSurviveRandomClients(t *testing.T) {
	t.Parallel()
	f := &fuzzer{T: t, random: rand.New(rand.NewPCG(*fuzzSeed, 0)), epoch: 1, faults: map[string]int{}}
	f.pair = startShardPair(t)
	for i, rules := range fuzzUsers {
		f.pair.primary.setUser(fmt.Sprint("user", i), rules)
		f.pair.replica.setUser(fmt.Sprint("user", i), rules)
	}
	const stepsPerFault = 100
	for range *fuzzSteps / stepsPerFault {
		f.runClients(stepsPerFault)
		f.changeRole()
	}
	for _, c := range f.clients {
		close(c.sent)
	}
	f.readers.Wait()
	committed := f.check()
	t.Logf("seed %d: %d of %d transactions have committed, during %v",
		*fuzzSeed, committed, len(f.transactions), f.faults)
	if committed == 0 || committed == len(f.transactions) {
		t.Error("the test must see both outcomes")
	}
}

// TestSlotsSurviveDamagedMaps fuzzes the module's reader of the map.
//
//test:ci
//test:sanitizers
func TestSlotsSurviveDamagedMaps(t *testing.T) {
	t.Parallel()
	p := startShardPair(t)
	s, conn := p.replica, p.replica.dial()
	random := rand.New(rand.NewPCG(*fuzzSeed, 0))
	lines := []string{"GET a", "GET x", "CLUSTER NODES", "CLUSTER INFO", "CLUSTER SHARDS", "CLUSTER SLOTS"}
	var accepted, refused int
	for range *fuzzSteps / 20 {
		p.writeMaps(1)
		file, err := os.ReadFile(s.mapPath())
		s.must(nil, err)
		for range 1 + random.IntN(3) {
			at := random.IntN(len(file) + 1)
			end := min(len(file), at+pick(random, 0, 1, 1, 1, len(file)))
			insertion := pick(random, "", "9", "99999999999", "-", "*", "%", "$", "*1\r\n", "\r\n", "\x00")
			file = append(file[:at:at], append([]byte(insertion), file[end:]...)...)
		}
		s.must(nil, os.WriteFile(s.mapPath(), file, 0o600))
		for _, line := range lines {
			s.must(nil, sendLine(conn, line))
			switch reply := formatReply(conn.Receive()); {
			case reply == "closed":
				t.Fatalf("%s has no valid reply with the map %q", line, file)
			case line == "CLUSTER SLOTS" && strings.HasPrefix(reply, "-"):
				refused++
			case line == "CLUSTER SLOTS":
				accepted++
			}
		}
	}
	if accepted == 0 || refused == 0 {
		t.Errorf("the module has accepted %d maps and refused %d, but the test must see both", accepted, refused)
	}
}
