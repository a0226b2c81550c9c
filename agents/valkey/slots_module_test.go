//go:build servers

package valkey_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/agents/valkey"
	"github.com/cairndb/cairn/shard"
)

// This file tests the module's half of the cluster protocol. Its servers are shard 0 of two.

// elsewhere is the primary of shard 1, which does not exist.
const elsewhere = "elsewhere.invalid:6380"

// keyNames spells out the keys of a dialogue. The keys a and b have one slot, c another one, and x belongs to shard 1.
var keyNames = map[string]string{"a": "{b}a", "b": "{b}b", "c": "{f}c", "x": "{a}x"}

// shardPair is a primary and its replica.
type shardPair struct{ primary, replica *server }

func startShardPair(t *testing.T, args ...string) shardPair {
	args = append([]string{"--databases", "1"}, args...)
	p := shardPair{primary: startServer(t, args...), replica: startServer(t, args...)}
	for _, s := range []*server{p.primary, p.replica} {
		s.must(s.asAgent("CAIRN.SLOTS", 0, 2, s.address, valkey.ServerID(s.address), s.mapPath()))
		s.setUser("default", "~* &* +@all")
	}
	p.writeMaps(1)
	p.primary.lead(1)
	p.replica.follow(p.primary)
	p.replica.await("the link", func() bool { return p.replica.has("master_link_status:up") })
	return p
}

func (p shardPair) writeMaps(e shard.Epoch) {
	own := p.primary.address + " " + p.replica.address
	for _, s := range []*server{p.primary, p.replica} {
		s.must(nil, valkey.WriteMap(s.mapPath(), e, true /* isRecent */, own, elsewhere))
	}
}

// names returns a replacer that turns the addresses in a reply into words.
func (p shardPair) names() *strings.Replacer {
	return strings.NewReplacer(p.primary.address, "PRIMARY", p.replica.address, "REPLICA", elsewhere, "ELSEWHERE")
}

func (s *server) mapPath() string { return filepath.Join(s.dir, "slots.map") }

func (s *server) setUser(name, rules string) {
	s.must(s.asAgent(redis.Args{"ACL", "SETUSER", name, "reset"}.AddFlat(valkey.ClusterRules(rules))...))
}

// yield ends the lease as a switchover does.
func (s *server) yield() {
	s.must(s.asAgent("CAIRN.YIELD"))
	s.lease[leaseEpoch].Store(0)
}

// awaitWaiting waits until a number of clients are blocked or held.
func (s *server) awaitWaiting(count int) {
	s.Helper()
	waiting := regexp.MustCompile(` flags=\w*[bu]`)
	s.await("the waiting clients", func() bool {
		return len(waiting.FindAllString(formatReply(s.asAgent("CLIENT", "LIST")), -1)) == count
	})
}

// lineArguments splits a command at its spaces. An underscore stands for a space within a script.
func lineArguments(line string) (args redis.Args) {
	for word := range strings.FieldsSeq(line) {
		if key, isKey := keyNames[word]; isKey {
			word = key
		} else if strings.Contains(word, "(") {
			word = strings.ReplaceAll(word, "_", " ")
		}
		args = append(args, word)
	}
	return args
}

func sendLine(conn redis.Conn, line string) error {
	args := lineArguments(line)
	return errors.Join(conn.Send(args[0].(string), args[1:]...), conn.Flush())
}

// formatReply returns a reply as text, or "closed" if the connection is.
func formatReply(reply any, err error) string {
	if _, isReply := errors.AsType[redis.Error](err); isReply {
		return "-" + err.Error()
	} else if err != nil {
		return "closed"
	}
	switch reply := reply.(type) {
	case []any:
		var items []string
		for _, item := range reply {
			itemErr, _ := item.(error)
			items = append(items, formatReply(item, itemErr))
		}
		return "[" + strings.Join(items, " ") + "]"
	case []byte:
		return string(reply)
	}
	return fmt.Sprint(reply)
}

// talk runs a dialogue. Each line is "COMMAND -> START OF THE REPLY", and may lack either side.
func (p shardPair) talk(conn redis.Conn, dialogue string) {
	p.primary.Helper()
	for line := range strings.Lines(strings.TrimSpace(dialogue)) {
		command, want, hasReply := strings.Cut(line, "-> ")
		if strings.TrimSpace(command) != "" {
			_ = sendLine(conn, command) // the reply then shows that the connection is closed
		}
		if !hasReply {
			continue
		}
		if got := p.names().Replace(formatReply(conn.Receive())); !strings.HasPrefix(got, strings.TrimSpace(want)) {
			p.primary.Fatalf("%s: got %s", strings.TrimSpace(line), got)
		}
	}
}

//test:ci
//test:sanitizers
func TestSlotsRefuseWholeTransactions(t *testing.T) {
	t.Parallel()
	p := startShardPair(t)
	p.talk(p.primary.dial(), `
		MULTI -> OK
		SET a 1 -> QUEUED
		SET x 1 -> OK
		SET b 1 -> -MOVED 15495 ELSEWHERE
		PING -> QUEUED
		EXEC -> -EXECABORT
		MULTI -> OK
		SET a 1 -> QUEUED
		SET c 1 -> OK
		EXEC -> -CROSSSLOT
		MULTI -> OK
		SET a 1 -> QUEUED
		PUBLISH news 1 -> OK
		SET b 1 -> QUEUED
		EXEC -> -ERR PUBLISH
		DBSIZE -> 0
		MULTI -> OK
		SET a 1 -> QUEUED
		INCR b -> QUEUED
		EXEC -> [OK 1]
		WAIT 1 0 -> 1`)
	p.talk(p.replica.dial(), `
		MULTI -> OK
		GET a -> -MOVED 3300 PRIMARY
		INCR b -> -MOVED 3300 PRIMARY
		EXEC -> -EXECABORT
		READONLY -> OK
		MULTI -> OK
		GET a -> QUEUED
		EXEC -> [1]
		MULTI -> OK
		GET a -> QUEUED
		INCR b -> OK
		EXEC -> -MOVED 3300 PRIMARY
		GET b -> 1`)

	// The server's refusal of DISCARD aborts the transaction too.
	p.primary.setUser("limited", "~* +@all -discard")
	p.talk(p.primary.dial(), `
		AUTH limited any -> OK
		MULTI -> OK
		INCR b -> QUEUED
		INCR x -> -NOPERM
		INCR b -> QUEUED
		EXEC -> -EXECABORT
		GET b -> 1`)
}

//test:ci
//test:sanitizers
func TestSlotsKeepScriptsAndPatternsInOneSlot(t *testing.T) {
	t.Parallel()
	p := startShardPair(t)
	p.talk(p.primary.dial(), `
		EVAL return_server.call('set',KEYS[1],1) 1 x -> -MOVED 15495 ELSEWHERE
		EVAL return_server.call('set',ARGV[1],1) 0 x -> -ERR Attempted to access a non local key
		EVAL return_server.call('set',ARGV[1],1) 1 a c -> -ERR Script attempted to access keys that do not hash
		EVAL return_server.call('publish','news',1) 0 -> -ERR PUBLISH would reach only
		MSETEX 2 a 1 x 1 -> -CROSSSLOT
		MSETEX 1 x 1 -> -MOVED
		XREADGROUP COUNT 1 GROUP STREAMS a NOACK STREAMS x > -> -MOVED 15495
		DBSIZE -> 0
		EVAL return_server.call('set',ARGV[1],1) 1 a b -> OK
		EVAL return_server.call('set',ARGV[1],1) 0 c -> OK
		SORT a BY {b}* GET # GET {b}* -> []
		SORT a BY nosort -> []
		SORT a BY weight* -> -ERR BY option of SORT denied
		SORT a GET *{b} -> -ERR GET option of SORT denied
		SORT a STORE x -> -CROSSSLOT
		SORT by STORE by STORE x -> -CROSSSLOT
		EVAL return_server.call('cairn.moved',1) 0 -> -ERR This Valkey command is not allowed from script
		PUBLISH news 1 -> -ERR PUBLISH would reach only the subscribers of this shard: use SPUBLISH
		WAIT 1 0 -> 1`)
	_, err := p.primary.dial().Do("MSETEX\x00", 1, keyNames["x"], 1)
	if got := formatReply(nil, err); got != "-ERR unknown command" {
		t.Errorf("a name with a zero byte: got %s, want the module's refusal", got)
	}
	p.talk(p.replica.dial(), `
		DBSIZE -> 2
		EVAL_RO return_server.call('get',ARGV[1]) 0 b -> -ERR Attempted to access a non local key`)
}

//test:ci
//test:sanitizers
func TestSlotsDeliverShardMessagesAndNotifications(t *testing.T) {
	t.Parallel()
	p := startShardPair(t, "--notify-keyspace-events", "E$")
	subscriber, listener := p.replica.dial(), p.primary.dial()
	p.talk(subscriber, `
		SPUBLISH a 1 -> -MOVED 3300 PRIMARY
		SSUBSCRIBE x -> -MOVED 15495 ELSEWHERE
		SSUBSCRIBE a -> [ssubscribe`)
	p.talk(listener, "SUBSCRIBE __keyevent@0__:set -> [subscribe")
	p.talk(p.primary.dial(), "SPUBLISH a hello -> 0\nSET b 1 -> OK")
	p.talk(subscriber, "-> [smessage {b}a hello]")
	p.talk(listener, "-> [message __keyevent@0__:set {b}b]")
}

//test:ci
//test:sanitizers
func TestSlotsApplyRulesOfOriginalCommand(t *testing.T) {
	t.Parallel()
	p := startShardPair(t)
	p.primary.setUser("reader", "~* +@read +cluster|keyslot")
	p.talk(p.primary.dial(), `
		INFO cluster -> # Cluster
		CAIRN.SLOTS 1 2 a b c -> -NOPERM
		CAIRN.YIELD -> -NOPERM
		AUTH reader any -> OK
		GET x -> -MOVED 15495 ELSEWHERE
		CLUSTER KEYSLOT x -> 15495
		CLUSTER SLOTS -> -NOPERM
		INFO -> -NOPERM`)
	text, err := redis.String(p.primary.dial().Do("INFO"))
	if !strings.Contains(text, "\ncluster_enabled:1\r") || !strings.Contains(text, "_mode:cluster\r") {
		t.Errorf("INFO: got %q, %v, want the cluster mode", text, err)
	}

	p.replica.must(p.replica.asAgent("ACL", "SETUSER", "default", "resetpass", ">secret"))
	p.talk(p.replica.dial(), `
		GET x -> -NOAUTH
		CLUSTER SLOTS -> -NOAUTH
		MULTI -> -NOAUTH
		AUTH secret -> OK
		PING -> PONG`)
}

//test:ci
//test:sanitizers
func TestSlotsRedirectWithoutRecentMap(t *testing.T) {
	t.Parallel()
	p := startShardPair(t)
	conn := p.replica.dial()
	p.writeMaps(1)
	p.talk(conn, "CLUSTER SLOTS -> [[0 8191 [127.0.0.1\nCLUSTER INFO -> cluster_state:ok")
	nodes, err := redis.String(conn.Do("CLUSTER", "NODES"))
	if own := regexp.QuoteMeta(p.replica.address) + "@0 myself,slave "; !regexp.MustCompile(own).MatchString(nodes) {
		t.Errorf("CLUSTER NODES: got %q, %v, want a line with %s", nodes, err, own)
	}

	// The map of a machine that is cut off still names its former primary.
	own := p.replica.address + " 127.0.0.2:2 127.0.0.3:3"
	p.replica.must(nil, valkey.WriteMap(p.replica.mapPath(), 1, false /* isRecent */, own, ""))
	p.talk(conn, `
		CLUSTER SLOTS -> -CLUSTERDOWN
		CLUSTER INFO -> cluster_state:fail
		GET a -> -MOVED 3300 127.0.0.2:2
		MULTI -> OK
		GET a -> -MOVED 3300 127.0.0.3:3
		GET b -> -MOVED 3300 127.0.0.3:3
		DISCARD -> OK
		GET x -> -CLUSTERDOWN`)
	p.replica.must(nil, os.Remove(p.replica.mapPath()))
	p.talk(conn, "GET a -> -MOVED 3300 127.0.0.2:2")
}

//test:ci
//test:sanitizers
func TestSlotsKeepConnectionsInSwitchover(t *testing.T) {
	t.Parallel()
	p := startShardPair(t)
	old := p.primary
	idle, subscriber, worker, open := old.dial(), old.dial(), old.dial(), old.dial()
	writer, transaction, pinger, counter := old.dial(), old.dial(), old.dial(), old.dial()
	p.talk(subscriber, "SSUBSCRIBE a -> [ssubscribe")
	p.talk(open, "MULTI -> OK\nINCR a -> QUEUED")
	p.talk(worker, "BLPOP c 0")
	old.awaitWaiting(1)

	old.yield()
	p.talk(writer, "INCR a")
	p.talk(transaction, "MULTI\nINCR a\nEXEC")
	p.talk(pinger, "PING")
	p.talk(counter, "DBSIZE")
	old.awaitWaiting(5)
	old.must(old.asAgent("REPLICAOF", "127.0.0.1", 0))
	p.replica.lead(2)
	shardPair{primary: p.replica, replica: old}.writeMaps(2)
	old.follow(p.replica)

	p.talk(writer, "-> -MOVED 3300 REPLICA")
	p.talk(transaction, "-> OK\n-> -MOVED 3300 REPLICA\n-> -EXECABORT")
	p.talk(pinger, "-> PONG")
	p.talk(idle, "GET a -> -MOVED 3300 REPLICA")
	for _, conn := range []redis.Conn{worker, open, counter} { // each would get an error that ends some workers
		p.talk(conn, "-> closed")
	}
	old.await("the link", func() bool { return old.has("master_link_status:up") })
	p.talk(p.replica.dial(), "DBSIZE -> 0\nSPUBLISH a hello -> 0")
	p.talk(subscriber, "-> [smessage {b}a hello]")
}

//test:ci
//test:sanitizers
func TestSlotsKeepOrderOfPipelineInCancelledSwitchover(t *testing.T) {
	t.Parallel()
	p := startShardPair(t)
	short, long := p.primary.dial(), p.primary.dial()
	p.primary.yield()
	key := keyNames["a"]
	p.primary.must(nil, errors.Join(short.Send("SET", key, 1), short.Send("SET", key, 2), short.Flush()))
	p.primary.sendLongPipeline(long)
	p.primary.awaitWaiting(2)
	p.primary.grant(1, time.Hour)
	p.talk(short, "-> -MOVED 3300 PRIMARY\n-> -MOVED 3300 PRIMARY")
	p.talk(long, "PING -> closed")
	p.talk(short, "DBSIZE -> 0")
}

// longPipeline is a number of commands that the server cannot read at once.
const longPipeline = 100

// sendLongPipeline returns when a server that holds the connection has received all commands.
func (s *server) sendLongPipeline(conn redis.Conn) {
	value := strings.Repeat("x", 500)
	for range longPipeline {
		s.must(nil, conn.Send("RPUSH", keyNames["b"], value))
	}
	s.must(nil, conn.Flush())
	received := regexp.MustCompile(` tot-net-in=53300 `)
	s.await("the pipeline", func() bool { return received.MatchString(formatReply(s.asAgent("CLIENT", "LIST"))) })
}

// Valkey 9.1.0 does not resume such a pipeline after a pause. A later version may answer all of it.
//
//test:ci
//test:sanitizers
func TestModuleLeavesNoPipelineWaitingAfterPause(t *testing.T) {
	s := startPrimary(t)
	conn := s.dial()
	s.lapse(patience)
	s.sendLongPipeline(conn)
	s.grant(1, time.Hour)
	for range longPipeline {
		if _, err := conn.Receive(); errors.Is(err, os.ErrDeadlineExceeded) {
			t.Fatal("the connection is neither answered nor closed")
		} else if err != nil {
			break
		}
	}
}

//test:ci
//test:sanitizers
func TestSlotsHoldClientsWhileLeaseIsLate(t *testing.T) {
	t.Parallel()
	p := startShardPair(t)
	first, second := p.primary.dial(), p.primary.dial()
	const script = "EVAL return_server.call('incr',KEYS[1]) 1 "
	p.primary.lapse(patience)
	p.talk(first, script+"a\n"+script+"a")
	p.primary.awaitHeld("eval")
	p.talk(second, script+"c") // it runs after the first client's second script has passed the filter
	p.primary.awaitWaiting(2)
	p.primary.grant(1, time.Hour)
	p.talk(first, "-> 1\n-> 2")
	p.talk(second, "-> 1")
}

//test:ci
//test:sanitizers
func TestSlotsCloseConnectionsUnlessSwitchoverSucceeds(t *testing.T) {
	t.Parallel()
	p := startShardPair(t)
	subscriber := p.primary.dial()
	p.talk(subscriber, "SSUBSCRIBE a -> [ssubscribe")
	p.primary.lapse(0)
	p.talk(subscriber, "-> closed")

	p.primary.lease[leasePatience].Store(uint64(patience))
	p.primary.lead(2)
	subscriber = p.primary.dial()
	p.talk(subscriber, "SSUBSCRIBE a -> [ssubscribe")
	p.primary.yield()
	p.primary.must(p.primary.asAgent("REPLICAOF", "127.0.0.1", 0))
	p.talk(p.primary.dial(), "GET a -> -MOVED 3300 REPLICA") // no successor appears
	began := time.Now()
	p.talk(subscriber, "-> closed")
	if time.Since(began) >= patience {
		t.Error("a former primary without a link has kept its subscriber")
	}
}

//test:ci
//test:sanitizers
func TestSlotsDelayRedirectionsAfterLossOfPrimary(t *testing.T) {
	t.Parallel()
	p := startShardPair(t)
	conn := p.replica.dial()
	began := time.Now()
	p.replica.must(p.replica.asAgent("REPLICAOF", "127.0.0.1", 0))
	p.talk(conn, "GET a -> -MOVED 3300 PRIMARY") // no successor appears
	if waited := time.Since(began); waited < time.Second {
		t.Errorf("the redirection to a lost primary has come after %s, want a delay of a second", waited)
	}
}

//test:ci
//test:sanitizers
func TestSlotsCountOnlyVotersInWait(t *testing.T) {
	t.Parallel()
	p := startShardPair(t, "--replica-announce-ip", "127.0.0.1")
	conn := p.primary.dial()
	p.primary.must(p.primary.asAgent("CAIRN.VOTERS", elsewhere))
	p.talk(conn, "CAIRN.VOTERS * -> -NOPERM\nSET a 1 -> OK")
	offset := replicationField(p.primary, "master_repl_offset")
	p.primary.await("the replica's true offset", func() bool {
		acks, err := redis.Int64Map(p.primary.asAgent("CAIRN.ACKS"))
		got := acks[strings.Replace(p.replica.address, ":", " ", 1)]
		want, _ := strconv.ParseInt(offset, 10, 64)
		return err == nil && got >= want
	})
	p.talk(conn, "WAIT 1 50 -> 0")
	p.primary.must(p.primary.asAgent("CAIRN.VOTERS", elsewhere+" "+p.replica.address))
	p.talk(conn, "WAIT 1 0 -> 1")
}
