//go:build servers

package valkey_test

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/agents/valkey"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// This file compares the module with a native cluster.

var rewriteDifferences = flag.Bool("rewrite-differences", false, "rewrite "+differencesFile)

const (
	differencesFile = "testdata/native-differences.txt"
	clusterPage     = "../../docs/reference/valkey-cluster.md"
)

// startNative starts a server in the native cluster mode, with a command such as valgrind before it. The user default
// lacks the commands that Cairn denies, and the connection of the result has all rights.
func startNative(t *testing.T, wrapper ...string) *server {
	s := &server{T: t, dir: t.TempDir(), address: freeport.Address(t)}
	host, port, _ := strings.Cut(s.address, ":")
	_, busPort, _ := strings.Cut(freeport.Address(t), ":")
	needsModule := func(rule string) bool { return strings.Contains(rule, "cairn.") }
	rules := slices.DeleteFunc(valkey.ClusterRules(""), needsModule)
	args := slices.Concat(wrapper, []string{
		filepath.Join(binDir, "valkey-server"), "--bind", host, "--port", port, "--dir", s.dir, "--save", "",
		"--enable-debug-command", "yes", "--repl-diskless-sync-delay", "0",
		"--cluster-enabled", "yes", "--cluster-port", busPort,
		"--user", "cairn", "on", "nopass", "~*", "&*", "+@all", "--primaryuser", "cairn", "--primaryauth", "any",
		"--user", "default",
	}, rules, []string{"+config|get"})
	launcher := process.Launcher{LogFile: filepath.Join(s.dir, "log")}
	var err error
	s.process, err = launcher.Start(t.Context(), exec.Command(args[0], args[1:]...))
	s.must(nil, err)
	t.Cleanup(func() { _ = s.process.Stop(context.Background(), 0 /* limit */) })
	s.await("the server", func() bool {
		s.conn, err = redis.Dial("tcp", s.address, redis.DialReadTimeout(patience),
			redis.DialUsername("cairn"), redis.DialPassword("any"))
		return err == nil
	})
	return s
}

// awaitReply waits until the reply to a command contains a text.
func (s *server) awaitReply(text, command string, args ...any) {
	s.Helper()
	s.await(text, func() bool { return strings.Contains(formatReply(s.conn.Do(command, args...)), text) })
}

// startNativePair returns a native cluster with the layout of startShardPair, and the address of shard 1.
func startNativePair(t *testing.T) (_ shardPair, other string) {
	p, second := shardPair{primary: startNative(t), replica: startNative(t)}, startNative(t)
	p.primary.must(p.primary.conn.Do("CLUSTER", "ADDSLOTSRANGE", 0, 8191))
	second.must(second.conn.Do("CLUSTER", "ADDSLOTSRANGE", 8192, 16383))
	host, port, _ := strings.Cut(p.primary.address, ":")
	busPort, err := redis.Strings(p.primary.conn.Do("CONFIG", "GET", "cluster-port"))
	p.primary.must(nil, err)
	id := formatReply(p.primary.conn.Do("CLUSTER", "MYID"))
	for _, s := range []*server{p.replica, second} {
		s.must(s.conn.Do("CLUSTER", "MEET", host, port, busPort[1]))
	}
	p.replica.awaitReply("OK", "CLUSTER", "REPLICATE", id)
	p.replica.awaitReply("master_link_status:up", "INFO")
	for _, s := range []*server{p.primary, p.replica} {
		s.awaitReply("cluster_state:ok", "CLUSTER", "INFO")
	}
	return p, second.address
}

// commandDoc is an entry of COMMAND DOCS, or one of its arguments.
type commandDoc map[string]any

func docOf(reply any) commandDoc {
	doc := commandDoc{}
	for pair := range slices.Chunk(reply.([]any), 2) {
		doc[formatReply(pair[0], nil)] = pair[1]
	}
	return doc
}

func (d commandDoc) text(key string) string {
	if d[key] == nil {
		return ""
	}
	return formatReply(d[key], nil)
}

func (d commandDoc) arguments() (all []commandDoc) {
	list, _ := d["arguments"].([]any)
	for _, argument := range list {
		all = append(all, docOf(argument))
	}
	return all
}

func (d commandDoc) isKey() bool { return d.text("type") == "key" || d.text("name") == "shardchannel" }

func (d commandDoc) hasKeys() bool {
	return d.isKey() || slices.ContainsFunc(d.arguments(), commandDoc.hasKeys)
}

// words returns valid values for an argument. It omits what is optional and has no keys, and gives each list two items.
func (d commandDoc) words(nextKey func() string) (all []any) {
	flags, name := d.text("flags"), d.text("name")
	if strings.Contains(flags, "optional") && (!d.hasKeys() || d.text("token") == "KEYS") { // MIGRATE has a key already
		return nil
	}
	count := 1
	if strings.Contains(flags, "multiple") {
		count = 2
	}
	for i := range count {
		if token := d.text("token"); token != "" && (i == 0 || strings.Contains(flags, "multiple_token")) {
			all = append(all, token)
		}
		switch kind := d.text("type"); {
		case d.isKey():
			all = append(all, nextKey())
		case kind == "oneof":
			choices := d.arguments()
			hasValue := func(c commandDoc) bool { return c.text("type") != "pure-token" }
			all = append(all, choices[max(0, slices.IndexFunc(choices, hasValue))].words(nextKey)...)
		case kind == "block":
			for _, part := range d.arguments() {
				all = append(all, part.words(nextKey)...)
			}
		case kind == "pure-token":
		case name == "timeout" && kind == "double":
			all = append(all, "0.001")
		case name == "script":
			all = append(all, "return 1")
		case strings.HasPrefix(name, "num"):
			all = append(all, 2)
		default:
			all = append(all, 1)
		}
	}
	return all
}

// call returns an invocation of a command, which takes the given keys in turn, and then repeats the last.
func (d commandDoc) call(name string, keys ...string) (args redis.Args) {
	for word := range strings.SplitSeq(name, "|") {
		args = append(args, word)
	}
	nextKey := func() string {
		key := keyNames[keys[0]]
		if len(keys) > 1 {
			keys = keys[1:]
		}
		return key
	}
	for _, argument := range d.arguments() {
		args = append(args, argument.words(nextKey)...)
	}
	return args
}

// documentedCommands returns all commands and subcommands of a server, by name. It fails unless COMMAND lists the same.
func documentedCommands(s *server) map[string]commandDoc {
	reply, err := s.conn.Do("COMMAND", "DOCS")
	s.must(nil, err)
	all := map[string]commandDoc{}
	for name, entry := range docOf(reply) {
		all[name] = docOf(entry)
		if subcommands := all[name]["subcommands"]; subcommands != nil {
			for subcommand, entry := range docOf(subcommands) {
				all[subcommand] = docOf(entry)
			}
		}
	}
	listed, err := redis.Strings(s.conn.Do("COMMAND", "LIST"))
	s.must(nil, err)
	slices.Sort(listed)
	if !slices.Equal(listed, slices.Sorted(maps.Keys(all))) {
		s.Fatalf("COMMAND DOCS has %d commands, but COMMAND LIST has %d", len(all), len(listed))
	}
	return all
}

// situation is a way to send a command.
type situation struct {
	name      string
	onReplica bool
	wrap      func(call redis.Args) []redis.Args
}

var situations = []situation{
	{"replica", true, func(c redis.Args) []redis.Args { return []redis.Args{c} }},
	{"replica with READONLY", true, func(c redis.Args) []redis.Args { return []redis.Args{{"READONLY"}, c} }},
	{"transaction on replica", true, func(c redis.Args) []redis.Args { return []redis.Args{{"MULTI"}, c, {"EXEC"}} }},
	{"script", false, func(c redis.Args) []redis.Args {
		return []redis.Args{append(redis.Args{"EVAL", "return server.call(unpack(ARGV))", 1, keyNames["a"]}, c...)}
	}},
	{"transaction", false, func(c redis.Args) []redis.Args { return []redis.Args{{"MULTI"}, c, {"EXEC"}} }},
	{"primary", false, func(c redis.Args) []redis.Args { return []redis.Args{c} }},
}

// run sends commands on a new connection to an empty shard, and returns their replies.
func (s situation) run(p shardPair, commands []redis.Args) (replies []string) {
	target := p.primary
	if s.onReplica {
		target = p.replica
	}
	conn, err := redis.Dial("tcp", target.address, redis.DialReadTimeout(patience))
	target.must(nil, err)
	defer conn.Close()
	var forks string
	if strings.Contains(fmt.Sprint(commands), "[bg") {
		forks = countForks(target)
	}
	for _, command := range commands {
		_ = conn.Send(command[0].(string), command[1:]...) // Receive reports a closed connection
		_ = conn.Flush()
		replies = append(replies, p.names().Replace(formatReply(conn.Receive())))
	}
	if !s.onReplica {
		if keys := formatReply(target.conn.Do("KEYS", keyNames["x"])); keys != "[]" && target.lease != nil {
			target.Errorf("%v has written a key of another shard", commands)
		}
		target.must(target.conn.Do("FLUSHALL"))
		target.must(target.conn.Do("WAIT", 1, 0))
	}
	if forks != "" && strings.Contains(strings.Join(replies, " "), "Background") {
		target.await("the child", func() bool { return countForks(target) != forks }) // a transaction only schedules it
		target.awaitReply("rdb_bgsave_in_progress:0", "INFO", "persistence")
		target.awaitReply("aof_rewrite_in_progress:0", "INFO", "persistence")
	}
	return replies
}

// countForks returns the line of INFO that counts the children which a server has started.
func countForks(s *server) string {
	return regexp.MustCompile(`total_forks:\d+`).FindString(formatReply(s.conn.Do("INFO", "stats")))
}

var (
	errorStart = regexp.MustCompile(`^\[?-\w+( [a-zA-Z]+){0,4}`)
	statusOnly = regexp.MustCompile(`^(OK|QUEUED|closed)$`)
)

// outline keeps the start of each error, and hides the values.
func outline(replies []string) string {
	var parts []string
	for _, reply := range replies {
		if start := errorStart.FindString(reply); start != "" {
			parts = append(parts, start)
		} else if statusOnly.MatchString(reply) {
			parts = append(parts, reply)
		} else {
			parts = append(parts, "VALUE")
		}
	}
	return strings.Join(parts, ", ")
}

// differences has the commands that get each kind of reply from Cairn, and another one from a native cluster.
type differences map[string]*difference

type difference struct {
	names  []string
	native string // the outline of the reply to the first command
}

func (d differences) add(kind, name, native string) {
	if d[kind] == nil {
		d[kind] = &difference{native: native}
	}
	d[kind].names = append(d[kind].names, name)
}

func (d differences) String() string {
	var text strings.Builder
	for _, kind := range slices.Sorted(maps.Keys(d)) {
		names := strings.Join(d[kind].names, " ")
		if count := len(d[kind].names); count > maxListedCommands {
			names = fmt.Sprintf("%s and %d others", d[kind].names[0], count-1)
		}
		fmt.Fprintf(&text, "%s\n  native: %s\n  in:     %s\n", kind, d[kind].native, names)
	}
	return text.String()
}

// maxListedCommands is the number of commands above which a difference is a general rule.
const maxListedCommands = 40

// TestSlotsAnswerEveryCommandLikeNativeCluster sends each command in each situation, with keys of the shard, of another
// shard, and of two slots. The replies to commands with keys must be equal. Other replies describe the server, so only
// their outlines are compared.
//
//test:ci
func TestSlotsAnswerEveryCommandLikeNativeCluster(t *testing.T) {
	t.Parallel()
	cairn := startShardPair(t)
	native, other := startNativePair(t)
	commands := documentedCommands(native.primary)
	found, calls := differences{}, 0
	compare := func(s situation, name, keys string) {
		call := commands[name].call(name, strings.Fields(keys)...)
		if strings.HasPrefix(name, "cluster") {
			cairn.writeMaps(1) // so that they are recent
		}
		got, want := s.run(cairn, s.wrap(call)), s.run(native, s.wrap(call))
		calls++
		isEqual := strings.Join(got, "\n") == strings.ReplaceAll(strings.Join(want, "\n"), other, "ELSEWHERE")
		if !commands[name].hasKeys() {
			keys = "none"
			isEqual = outline(got) == outline(want)
		}
		if !isEqual {
			found.add(fmt.Sprintf("%s, keys: %s\n  Cairn:  %s", s.name, keys, outline(got)), name, outline(want))
		}
	}
	var names, missing []string
	for _, name := range slices.Sorted(maps.Keys(commands)) {
		replies := situations[0].run(cairn, []redis.Args{commands[name].call(name, "a")})
		if strings.Contains(replies[0], "not available") {
			missing = append(missing, name) // it could change the native cluster
		} else {
			names = append(names, name)
		}
	}
	// The keys of the shard come first. Once a script has used two slots, a native 9.1.0 fails all later scripts.
	for _, keys := range []string{"a b", "x", "a c"} {
		for _, name := range names {
			usesKeys := keys == "a b" || slices.Contains(commands[name].call(name, strings.Fields(keys)...),
				any(keyNames[keys[len(keys)-1:]]))
			for _, s := range situations {
				if usesKeys {
					compare(s, name, keys)
				}
			}
		}
	}
	t.Logf("compared %d calls of %d commands and subcommands", calls, len(commands))

	got := found.String() + "not available\n  in:     " + strings.Join(missing, " ") + "\n"
	if *rewriteDifferences {
		native.primary.must(nil, os.WriteFile(differencesFile, []byte(got), 0o644))
	}
	if want, err := os.ReadFile(differencesFile); string(want) != got {
		t.Errorf("%s is out of date (%v): explain the change in %s, and pass -rewrite-differences. Got:\n%s",
			differencesFile, err, clusterPage, got)
	}
	page, err := os.ReadFile(clusterPage)
	native.primary.must(nil, err)
	listed := missing
	for _, d := range found {
		if len(d.names) <= maxListedCommands {
			listed = append(listed, d.names...)
		}
	}
	for _, name := range listed {
		if word := strings.ToUpper(name[strings.Index(name, "|")+1:]); !strings.Contains(string(page), word+"`") {
			t.Errorf("%s does not mention %s", clusterPage, name)
		}
	}
}
