package e2e

import (
	"context"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
)

// quick shortens the times of a rollout. All nodes of a test share two cores, so the limit for latency leaves room for
// noise.
const quick = " --settle 2s --bake 3s --max-slowdown 6"

var (
	rollouts       = flag.Bool("rollouts", false, "run the tests of rollouts under load")
	requestTimeout = flag.Duration("request-timeout", time.Second,
		"time-out of the clients that must not notice a rollout")
)

// needQuietMachine skips a test that fails if any request of several minutes takes a second, as it may beside the tests
// of other packages.
func needQuietMachine(t *testing.T) {
	if !*rollouts && world == nil {
		t.Skip("run it with make e2e SUITE=rollouts")
	}
}

// dataDir returns a directory for a store. The tests under load keep their stores in memory: a shared disk can stall a
// sync for longer than their clients wait.
func dataDir(t *testing.T) string {
	var fs syscall.Statfs_t
	if !*rollouts || syscall.Statfs("/dev/shm", &fs) != nil || fs.Bavail*uint64(fs.Bsize) < 4<<30 {
		return t.TempDir()
	}
	dir, err := os.MkdirTemp("/dev/shm", "cairn-e2e-")
	mustDo(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

// traffic writes distinct keys, and counts the requests that fail or take longer than a second.
type traffic struct {
	t       *testing.T
	stop    context.CancelFunc
	wg      sync.WaitGroup
	acked   []int // by client: number of its keys
	failed  atomic.Int64
	excused atomic.Int64              // failures right after a freeze
	thawed  atomic.Pointer[time.Time] // end of the last freeze
	get     func(ctx context.Context, key string) (string, error)
}

// A host can freeze a whole virtual machine. If that outlasts the nodes' support for each other, all leases end, and
// requests fail whatever the test does.
const (
	freeze      = 150 * time.Millisecond // support lasts 240 ms, and is renewed every 80 ms
	afterFreeze = 3 * time.Second
)

// watchMachine records when this process could not run.
func (l *traffic) watchMachine(ctx context.Context) {
	for tick, last := time.Tick(10*time.Millisecond), time.Now(); ctx.Err() == nil; <-tick {
		now := time.Now()
		if now.Sub(last) > freeze {
			l.thawed.Store(&now)
		}
		last = now
	}
}

// fail reports a failed request, unless the machine froze just before.
func (l *traffic) fail(began time.Time, err error) {
	took := time.Since(began)
	<-time.After(freeze) // this goroutine may resume before watchMachine has recorded the freeze
	if thawed := l.thawed.Load(); thawed != nil && began.Sub(*thawed) < afterFreeze {
		l.excused.Add(1)
	} else if l.failed.Add(1) <= 10 {
		l.t.Logf("the request of %s failed after %s: %v",
			began.Format("15:04:05.000"), took.Round(time.Millisecond), err)
	}
}

// startTraffic starts clients that each write at most once per pause.
func startTraffic(
	t *testing.T,
	clients int,
	pause time.Duration,
	put func(ctx context.Context, key string) error,
	get func(context.Context, string) (string, error),
) *traffic {
	ctx, cancel := context.WithCancel(context.Background())
	l := &traffic{t: t, stop: cancel, acked: make([]int, clients), get: get}
	t.Cleanup(func() { cancel(); l.wg.Wait() })
	l.wg.Go(func() { l.watchMachine(ctx) })
	for i := range clients {
		l.wg.Go(func() {
			for tick := time.Tick(pause); ctx.Err() == nil; <-tick {
				began := time.Now()
				if err := l.once(func(ctx context.Context) error {
					return put(ctx, trafficKey(i, l.acked[i]))
				}); err == nil {
					l.acked[i]++
				} else {
					l.fail(began, err)
				}
			}
		})
	}
	return l
}

func trafficKey(client, n int) string { return fmt.Sprintf("traffic/%d/%d", client, n) }

// once makes a request with the time-out of the flag -request-timeout.
func (l *traffic) once(f func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), *requestTimeout)
	defer cancel()
	return f(ctx)
}

// end stops the clients, and checks that each acknowledged key has its value, which is the key.
func (l *traffic) end() {
	l.t.Helper()
	l.stop()
	l.wg.Wait()
	var total atomic.Int64
	for i, keys := range l.acked {
		l.wg.Go(func() {
			for n := range keys {
				ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
				value, err := l.get(ctx, trafficKey(i, n))
				cancel()
				if value != trafficKey(i, n) {
					l.t.Errorf("acknowledged key %s: got %q, %v", trafficKey(i, n), value, err)
					return
				}
				total.Add(1)
			}
		})
	}
	l.wg.Wait()
	l.t.Logf("%d acknowledged writes read back, %d failed requests, and %d after a freeze of the machine",
		total.Load(), l.failed.Load(), l.excused.Load())
	if l.failed.Load() > 0 {
		l.t.Errorf("%d requests failed, want none", l.failed.Load())
	}
	if total.Load() == 0 {
		l.t.Error("no write was acknowledged")
	}
}

func (c *cluster) databaseTraffic(group string, clients int) *traffic {
	c.t.Helper()
	m, err := c.cairnClient(client.Config{}).ShardMap(c.t.Context(), group, "")
	mustDo(c.t, err)
	kv := shardkv.NewClient(m)
	c.t.Cleanup(func() { kv.Close(); m.Close() })
	put := func(ctx context.Context, key string) error { return kv.Put(ctx, key, []byte(key)) }
	return startTraffic(c.t, clients, 80*time.Millisecond, put, func(ctx context.Context, key string) (string, error) {
		value, _, err := kv.Get(ctx, key)
		return string(value), err
	})
}

// setConfig stores a version of a document.
func (c *cluster) setConfig(name, text string, flags ...string) {
	c.t.Helper()
	c.want(c.alive()[0], append([]string{"config", "set", name, "--file", c.file(text)}, flags...)...)
}

func (c *cluster) file(text string) string {
	path := filepath.Join(c.t.TempDir(), "file")
	mustDo(c.t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

// roll runs a command that starts a rollout, and waits for the end. The output must match.
func (c *cluster) roll(pattern, command string) string {
	c.t.Helper()
	out, err := run(5*time.Minute, strings.Fields(command+" --wait --host "+c.alive()[0].addr)...)
	out += fmt.Sprint(err)
	if !regexp.MustCompile(pattern).MatchString(out) {
		c.t.Fatalf("cairn %s: want %#q, got:\n%s\n%s", command, pattern, out, c.cairn("events", "--kind", "rollout"))
	}
	return out
}

// nodesThatLogged returns the number of nodes whose log contains a text.
func (c *cluster) nodesThatLogged(text string) (nodes int) {
	for _, p := range c.procs {
		if strings.Contains(p.log.String(), text) {
			nodes++
		}
	}
	return nodes
}

// A bad setting reaches only the canary, and a good one all nodes; then all nodes restart. No client notices, apart
// from the slow canary.
func TestRolloutsOfDatabaseUnderLoad(t *testing.T) {
	needQuietMachine(t)
	c := startDatabase(t, "orders", "orders", "orders", "orders", "orders")
	c.wantOutput("exit 0", "shard-group create orders --shards 30 --wait")
	clients := 40
	if world != nil {
		clients = 8 // enough for the gates to measure; load takes no virtual time, but much CPU
	}
	load := c.databaseTraffic("orders", clients)

	c.setConfig("orders", "commit_delay: 400ms")
	c.roll(`(?s)state +failed.*its former latency.*rolled back`,
		"config rollout orders --settle 5s --bake 6s --max-slowdown 3")
	if n := c.nodesThatLogged("applied orders v1"); n != 1 {
		t.Errorf("nodes that had the slow setting: got %d, want 1", n)
	}
	c.setConfig("orders", "comit_delay: 1ms")
	c.roll(`refused v2: json: unknown field "comit_delay"; rolled back`, "config rollout orders"+quick)

	c.setConfig("orders", "commit_delay: 1ms", "-m", "share syncs")
	c.roll(`5 of 5 nodes changed`, "config rollout orders --stages 1,3"+quick)
	c.awaitOutput(`(?s)stable v3.*(v3 +in force.*){5}exit 0`, "config status orders")

	c.roll(`5 of 5 nodes changed`, "restart --all --stages 1"+quick)
	if n := c.nodesThatLogged("restarting for operation"); n != 5 {
		t.Errorf("nodes that restarted: got %d, want 5", n)
	}
	c.awaitOutput(`(?s)(v3 +in force.*){5}exit 0`, "config status orders")
	load.end()
}

// Documents reach files and HTTP clients with their overlays and secrets. Checks, drift, a time to live and the loss of
// the driver work as documented.
func TestConfigFiles(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	addrs := freeAddrs(t, 3)
	c := &cluster{t: t}
	path := func(p *proc) string { return filepath.Join(dir, p.name+".yaml") }
	for i, addr := range addrs {
		p := newProc(t, fmt.Sprint("db", i+1), addr, "--join", strings.Join(addrs, ","),
			"--bootstrap-expect", "3", "--locality", fmt.Sprint("zone=z", i+1))
		p.args = append(p.args, "--name", p.name,
			"--document-file", fmt.Sprintf("document=app,path=%s,reload=! grep bad: %[1]s", path(p)))
		for name, content := range map[string]string{
			"secrets/key": "hunter2\n",
			"checks/ok":   "#!/bin/sh\n! grep ill: " + path(p),
		} {
			mustDo(t, os.MkdirAll(filepath.Dir(filepath.Join(p.store, name)), 0o700))
			mustDo(t, os.WriteFile(filepath.Join(p.store, name), []byte(content), 0o700))
		}
		p.start()
		c.procs = append(c.procs, p)
	}
	c.waitReplicated(3)
	wantFile := func(p *proc, want string) {
		t.Helper()
		c.eventually(time.Minute, func() error {
			if got, err := os.ReadFile(path(p)); !strings.HasSuffix(string(got), "set.\n"+want) {
				return fmt.Errorf("file of %s: got %q, %v, want %q", p.name, got, err, want)
			}
			return nil
		})
	}
	schema := c.file(`{"properties": {"size": {"type": "integer", "maximum": 10}}}`)
	c.wantOutput(`settings of node db2 violate the schema: at '/size': maximum.*\nexit 1`,
		"config set app --schema "+schema+" --file "+c.file("{size: 1, overlays: {zone=z2: {size: 11}}}"))
	c.setConfig("app", "{size: 1, key: '${secret:key}', overlays: {zone=z2: {size: 2}}}", "--schema", schema)
	c.wantOutput(`would start: roll out app v1\n  1/4 canary: db\d in zone=z\d\n  4/4 all.*\n  4/4 all.*\nexit 0`,
		"config rollout app --dry-run")

	c.wantOutput("started operation 1", "config rollout app --check ok"+quick)
	c.awaitOutput(`progress +1 of 3`, "op show 1")
	driver := c.sysLeader(c.procs[0])
	c.wantOutput(`state +paused`, "op pause 1")
	driver.kill()
	c.awaitOutput(`state +running`, "op resume 1")
	driver.start()
	c.awaitOutput(`state +(done|failed)`, "op show 1")
	if c.output(`state +done`, "op show 1") != nil { // the node that was killed was in the batch
		c.roll(`3 of 3 nodes changed`, "config rollout app"+quick)
	}
	wantFile(c.procs[0], "key: hunter2\nsize: 1\n")
	wantFile(c.procs[1], "key: hunter2\nsize: 2\n")
	if got := httpGet(t, "http://"+addrs[1]+
		"/config/app?not=0"); got != `{"features":[],"settings":{"key":"${secret:key}","size":2},"version":1}` {
		t.Errorf("settings by HTTP: got %s", got)
	}

	c.setConfig("app", "bad: ${secret:key}")
	c.roll(`refused v2: .* bad: \(secret\); rolled back`, "config rollout app"+quick)
	c.setConfig("app", "ill: true")
	c.roll(`failed the check ok: exit status 1: ill: true; rolled back`, "config rollout app --check ok"+quick)

	c.setConfig("app", "{size: 1, key: '${secret:key}', overlays: {zone=z2: {size: 2}, node=db3: {size: 9}}}")
	c.roll(`1 of 1 nodes changed`, "config rollout app --ttl 1s"+quick)
	c.awaitOutput(`(?s)stable v1, latest v4.*(v1 +delivered.*){3}exit 0`, "config status app")
	wantFile(c.procs[2], "key: hunter2\nsize: 1\n")

	mustDo(t, os.WriteFile(path(c.procs[0]), []byte("size: 7"), 0o600))
	c.awaitOutput(`(?s)db1 +v1 +differs.*exit 3`, "config status app")
	if shown := c.cairn("events", "--all") + c.cairn("op", "ls", "--all") +
		c.cairn("config", "get", "app"); strings.Contains(shown, "hunter2") || c.nodesThatLogged("hunter2") > 0 {
		t.Errorf("the secret is in a log or in this output:\n%s", shown)
	}

	for _, p := range c.procs { // a node without a quorum has its last stable settings
		p.kill()
	}
	c.procs[0].start()
	wantFile(c.procs[0], "key: hunter2\nsize: 1\n")
}

func httpGet(t *testing.T, url string) string {
	t.Helper()
	resp, err := http.Get(url)
	mustDo(t, err)
	defer resp.Body.Close()

	body, err := io.ReadAll(resp.Body)
	mustDo(t, err)
	return string(body)
}

// A single node restarts only when forced to. Its command runs while it is stopped, and the supervisor gets the exit
// code for a restart.
func TestForcedRestartOfSupervisedNode(t *testing.T) {
	t.Parallel()
	mark := filepath.Join(t.TempDir(), "mark")
	c := startCluster(t, 1, "--supervised", "--restart-command", "touch "+mark)
	c.wantOutput("add --force to accept the downtime\nexit 1", "restart --all")
	c.wantOutput("started operation 1", "restart --all --force --settle 1ms --bake 3s")
	if code := c.procs[0].wait(time.Minute); code != 75 {
		t.Errorf("got exit code %d, want 75", code)
	}
	_, err := os.Stat(mark)
	mustDo(t, err)
	c.procs[0].start()
	c.awaitOutput("1 of 1 nodes changed", "op show 1")
}
