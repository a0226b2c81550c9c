package e2e

import (
	"context"
	"encoding/json"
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
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"

	"github.com/cairndb/cairn/client"
)

// The tests of this file check the promises of docs/reference/compatibility.md.
var released = flag.String("released", "", "`directory` with the source of the last release, and its binaries in bin")

func needRelease(t *testing.T) {
	if *released == "" {
		t.Skip("run it with make test-compat")
	}
}

func releasedFile(t *testing.T, path string) string {
	needRelease(t)
	return filepath.Join(*released, path)
}

// execute runs a program, and returns its standard output.
func execute(exe, args string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	var stderr strings.Builder
	cmd := exec.CommandContext(ctx, exe, strings.Fields(args)...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%s %s: %w: %s", exe, args, err, &stderr)
	}
	return string(out), err
}

// missing returns the sorted elements of old that now lacks.
func missing(old, now map[string]bool) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(old)), func(s string) bool { return now[s] })
}

var (
	helpCommand = regexp.MustCompile(`(?m)^  ([a-z][a-z-]*) {2,}\S`)
	helpFlag    = regexp.MustCompile(`(?m)^  (?:(-\w), |    )(--[a-z0-9-]+)`)
)

// addCommands adds a command, its flags and its subcommands to a set, according to --help.
func addCommands(t *testing.T, set map[string]bool, exe, command string) {
	help, err := execute(exe, command+" --help")
	mustDo(t, err)
	set[command] = true
	_, help, _ = strings.Cut(help, "\nUsage:\n")
	commands, flags, _ := strings.Cut(help, "\nFlags:\n")
	for _, m := range helpFlag.FindAllStringSubmatch(flags, -1) {
		set[command+" "+m[2]] = true
		if m[1] != "" {
			set[command+" "+m[1]] = true
		}
	}
	_, commands, _ = strings.Cut(commands, "Commands:\n")
	for _, m := range helpCommand.FindAllStringSubmatch(commands, -1) {
		addCommands(t, set, exe, command+" "+m[1])
	}
}

func TestReleasedCommandsExist(t *testing.T) {
	old, now := map[string]bool{}, map[string]bool{}
	addCommands(t, old, releasedFile(t, "bin/cairn"), "")
	addCommands(t, now, binary, "")
	if !old[" node drain --wait"] {
		t.Fatalf("cannot parse the help of the release: got %v", old)
	}
	for _, command := range missing(old, now) {
		t.Errorf("cairn%s is gone: keep it, and mark it as deprecated in its help", command)
	}
}

// fields returns the path and the type of each value in a sequence of JSON documents.
func fields(t *testing.T, text string) map[string]bool {
	set := map[string]bool{}
	var add func(path string, value any)
	add = func(path string, value any) {
		switch v := value.(type) {
		case nil:
		case map[string]any:
			for name, field := range v {
				add(path+"."+name, field)
			}
		case []any:
			for _, element := range v {
				add(path+"[]", element)
			}
		default:
			set[fmt.Sprintf("%s (%T)", path, v)] = true
		}
	}
	for d := json.NewDecoder(strings.NewReader(text)); d.More(); {
		var document any
		mustDo(t, d.Decode(&document))
		add("", document)
	}
	return set
}

// The routes are checked here, and their messages by buf.
func TestReleasedRoutesExist(t *testing.T) {
	const description = "node/rest/openapi.swagger.json"
	routes := func(file string) map[string]bool {
		var api struct {
			Paths map[string]map[string]struct{ OperationID string }
		}
		text, err := os.ReadFile(file)
		mustDo(t, err)
		mustDo(t, json.Unmarshal(text, &api))
		set := map[string]bool{}
		for path, methods := range api.Paths {
			for method, op := range methods {
				set[fmt.Sprintf("%s %s (%s)", strings.ToUpper(method), path, op.OperationID)] = true
			}
		}
		if len(set) == 0 {
			t.Fatalf("%s has no routes", file)
		}
		return set
	}
	for _, route := range missing(routes(releasedFile(t, description)), routes("../../"+description)) {
		t.Errorf("%s is gone: keep it in api/rest.yaml", route)
	}
}

// releasedCluster is a secure cluster that a release has created. Its database runs the release, and so do its
// clients.
type releasedCluster struct {
	*cluster
	cairn, shardKV string // binaries of the release
	agents         []*proc
	certs          string
	etcd           *clientv3.Client
	lease          clientv3.LeaseID // in the keyspace "split"
	want           map[string]string
}

func startReleased(t *testing.T, release programs) *releasedCluster {
	c := &releasedCluster{
		cluster: &cluster{t: t},
		cairn:   release.cairn,
		shardKV: release.shardKV,
		want:    map[string]string{},
	}
	token, err := execute(c.cairn, "token create --bootstrap")
	mustDo(t, err)
	addrs, sockets := freeAddrs(t, 6), shortDir(t)
	for i, addr := range addrs[:3] {
		name, endpoint := fmt.Sprint("db", i+1), addrs[3+i]
		socket := filepath.Join(sockets, name)
		serve := fmt.Sprintf("serve --dir %s --listen %s --socket %s", t.TempDir(), endpoint, socket)
		c.agents = append(c.agents, c.background(c.shardKV, serve))
		p := newProc(t, name, addr, "--name", name, "--secure",
			"--join", strings.Join(addrs[:3], ","), "--bootstrap-expect", "3",
			"--agent", "group=orders,socket="+socket+",endpoint="+endpoint)
		p.exe, p.env = c.cairn, []string{"CAIRN_TOKEN=" + strings.TrimSpace(token)}
		p.start()
		c.procs = append(c.procs, p)
	}
	c.await(c.cairn, "status --ranges", `(?s)(active.*){3}((db\d:\d+\s){3}.*){4}`)
	c.certs = filepath.Join(t.TempDir(), "app")
	for _, command := range []string{
		"keyspace create split --sharded",
		"range split --keyspace split --key m",
		"shard-group create orders --shards 4 --wait",
		"user add app --role viewer --out " + c.certs,
		"user grant app --role readwrite --keyspace split",
		"token create",
		"policy set replace_after=7m",
		"config set orders --file " + c.file("commit_delay: 1ms"),
		"config rollout orders --stages 1 --settle 1ms --bake 3s --wait",
	} {
		c.await(c.cairn, command, "")
	}
	tlsConfig, err := client.LoadTLS(c.certs)
	mustDo(t, err)
	c.etcd = c.clientWith(clientv3.Config{Endpoints: c.endpoints(), TLS: tlsConfig})
	c.retry("split", func(ctx context.Context) error {
		lease, err := c.etcd.Grant(ctx, 3600)
		if err == nil {
			c.lease = lease.ID
		}
		return err
	})
	return c
}

// await repeats a command of cairn until it succeeds, and its output matches.
func (c *releasedCluster) await(exe, command, pattern string) (out string) {
	c.t.Helper()
	c.eventually(2*time.Minute, func() (err error) {
		if out, err = execute(exe, command+" --host "+c.procs[0].store); err == nil &&
			!regexp.MustCompile(pattern).MatchString(out) {
			err = fmt.Errorf("cairn %s: want %#q, got:\n%s", command, pattern, out)
		}
		return err
	})
	return out
}

// retry repeats requests to a keyspace until they succeed: nodes have just been killed.
func (c *releasedCluster) retry(keyspace string, f func(context.Context) error) {
	c.t.Helper()
	c.eventually(2*time.Minute, func() error {
		ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(c.t.Context(), "cairn-keyspace", keyspace),
			10*time.Second)
		defer cancel()
		return f(ctx)
	})
}

// database runs a command of the sample database's client.
func (c *releasedCluster) database(verb, args string) (out string) {
	c.t.Helper()
	c.eventually(2*time.Minute, func() (err error) {
		out, err = execute(c.shardKV, fmt.Sprintf("%s --group orders --cairn %s --certs %s %s",
			verb, c.procs[0].addr, c.certs, args))
		return err
	})
	return strings.TrimSpace(out)
}

// write stores a value in the database, and in both ranges of a keyspace with one transaction.
func (c *releasedCluster) write() {
	key, value := fmt.Sprint(len(c.want)), fmt.Sprint("value", len(c.want))
	c.want[key] = value
	c.database("put", key+" "+value)
	c.retry("split", func(ctx context.Context) error {
		_, err := c.etcd.Txn(ctx).Then(clientv3.OpPut("a"+key, value),
			clientv3.OpPut("z"+key, value, clientv3.WithLease(c.lease))).Commit()
		return err
	})
}

// checkKeys checks that a cluster has all that write has put into the keyspace.
func (c *releasedCluster) checkKeys(cl *clientv3.Client) {
	c.t.Helper()
	c.retry("split", func(ctx context.Context) error {
		resp, err := cl.Get(ctx, "", clientv3.WithPrefix())
		if err != nil {
			return err
		}
		if len(resp.Kvs) != 2*len(c.want) {
			c.t.Errorf("got %d keys, want %d", len(resp.Kvs), 2*len(c.want))
		}
		for _, kv := range resp.Kvs {
			if string(kv.Value) != c.want[string(kv.Key[1:])] || (kv.Key[0] == 'z') != (kv.Lease == int64(c.lease)) {
				c.t.Errorf("wrong key: %v", kv)
			}
		}
		return nil
	})
}

// checkDatabase checks that the database has all that write has put into it.
func (c *releasedCluster) checkDatabase() {
	c.t.Helper()
	for key, want := range c.want {
		if got := c.database("get", key); got != want {
			c.t.Errorf("key %s of the database: got %q, want %q", key, got, want)
		}
	}
}

// checkRestore writes, and lets this version restore a backup that the release takes.
func (c *releasedCluster) checkRestore() {
	c.t.Helper()
	c.write()
	backup := filepath.Join(c.t.TempDir(), "backup")
	c.await(c.cairn, "snapshot save "+backup, "")
	c.checkKeys(restore(c.t, backup).client())
}

// settings returns what an operator has configured.
func (c *releasedCluster) settings() (all string) {
	for _, command := range []string{"policy show", "config get orders", "user ls"} {
		all += c.await(c.cairn, command, "")
	}
	return all
}

// replace kills a process, starts it from another binary, and writes.
func (c *releasedCluster) replace(p *proc, exe string) {
	p.kill()
	p.exe = exe
	p.start()
	c.write()
}

// checkOutput asks the cluster with both binaries. Scripts must find each field that the release prints.
func (c *releasedCluster) checkOutput() {
	c.t.Helper()
	for _, command := range []string{
		"status --ranges", "node ls", "node matrix", "keyspace ls", "range ls",
		"range show r4", "range why r4", "policy show",
		"shard-group ls", "shard-group show orders", "shard ls orders", "shard show orders/0",
		"shard why orders/0", "op ls --all", "op show 1", "events",
		"config ls", "config history orders", "config status orders", "upgrade status",
		"user ls", "token ls", "cert ls", "ca status", "debug check",
	} {
		c.eventually(time.Minute, func() error { // the state can change between the two commands
			old := fields(c.t, c.await(c.cairn, command+" -o json", ""))
			now := fields(c.t, c.await(binary, command+" -o json", ""))
			if gone := missing(old, now); len(gone) > 0 || len(old) == 0 {
				return fmt.Errorf("cairn %s -o json: of %d fields, these are gone: %q", command, len(old), gone)
			}
			return nil
		})
	}
}

// Nodes of the release are killed and replaced one at a time, and then go back. So each version opens the stores of the
// other, and both work in one cluster.
func TestReleasedClusterKeepsWorking(t *testing.T) {
	t.Parallel()
	c := startReleased(t, programsIn(releasedFile(t, "bin")))
	c.checkRestore()
	before := c.settings()
	for _, exe := range []string{binary, c.cairn} {
		for _, p := range c.procs {
			c.replace(p, exe)
			c.await(binary, "debug check", "no inconsistencies")
		}
		c.checkOutput()
		c.checkKeys(c.etcd)
		c.checkDatabase()
		if after := c.settings(); after != before {
			t.Errorf("settings have changed from\n%s\nto\n%s", before, after)
		}
	}
}

// wantRefused starts a node from a binary, and checks that it exits for good with a reason.
func wantRefused(p *proc, exe, reason string) {
	p.t.Helper()
	p.exe = exe
	p.start()
	if code := p.wait(time.Minute); code != 10 || !strings.Contains(p.log.String(), reason) {
		p.t.Errorf("%s: got exit code %d and the log\n%s\nwant 10 and %q", p.name, code, p.log.String(), reason)
	}
}

// newcomer returns a node with an empty store and a token from the given binary. It has not started.
func (c *releasedCluster) newcomer(exe, name string) *proc {
	p := newProc(c.t, name, freeAddrs(c.t, 1)[0], "--name", name, "--secure", "--join", c.procs[0].addr)
	p.env = []string{"CAIRN_TOKEN=" + strings.TrimSpace(c.await(exe, "token create", ""))}
	return p
}

// awaitLog waits until a node has logged a text.
func (c *releasedCluster) awaitLog(p *proc, text string) {
	c.t.Helper()
	c.eventually(time.Minute, func() error {
		if !strings.Contains(p.log.String(), text) {
			return fmt.Errorf("%s has not logged %q", p.name, text)
		}
		return nil
	})
}

// This follows "From version 0.4" in docs/how-to/upgrade.md, and makes each mistake that the page describes.
func TestReleasedClusterIsUpgradedAfterStop(t *testing.T) {
	t.Parallel()
	const cannotMix, oldAgent = "cannot run beside version", "stop the agent, and start one that was built for"
	c := startReleased(t, programsIn(releasedFile(t, "bin")))
	first, second, third := c.procs[0], c.procs[1], c.procs[2]
	c.checkRestore()

	// While the others run, a node of this version is refused, and can go back.
	wantRefused(c.newcomer(c.cairn, "db4"), binary, cannotMix)
	third.kill()
	wantRefused(third, binary, cannotMix)
	c.replace(third, c.cairn)
	c.await(c.cairn, "node ls", `^.*\n(db[123] .* active .*\n){3}$`)

	// If it finds no other node, it upgrades its store. The others then continue without it.
	for _, p := range c.procs {
		p.kill()
	}
	second.exe = binary
	second.start()
	c.awaitLog(second, oldAgent) // it logs that after the upgrade
	first.start()
	third.start()
	c.write()
	c.awaitLog(second, cannotMix)
	second.kill()
	wantRefused(second, c.cairn, "written by a newer version")

	// A majority is upgraded, and refuses the old agents and the old nodes.
	first.kill()
	third.kill()
	for _, p := range []*proc{first, second} {
		p.exe = binary
		p.start()
	}
	c.await(binary, "upgrade status", "cluster version "+thisVersion.String())
	c.awaitLog(first, oldAgent)
	wantRefused(third, c.cairn, "older than the cluster")
	wantRefused(c.newcomer(binary, "db5"), c.cairn, "older than the cluster")

	c.shardKV = currentPrograms(t).shardKV
	for _, agent := range c.agents {
		agent.kill()
		agent.exe = c.shardKV
		agent.start()
	}
	c.replace(third, binary)
	c.await(binary, "debug check", "no inconsistencies")
	c.checkKeys(c.etcd)
	c.checkDatabase()
	c.await(binary, "policy show", "replace_after +7m")
	c.await(binary, "config get orders", "commit_delay: 1ms")
}
