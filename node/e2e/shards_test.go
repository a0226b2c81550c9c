package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

var buildShardKV = sync.OnceValues(func() ([]byte, error) {
	if world != nil {
		return nil, nil // every simulated machine has it
	}
	build := exec.Command("go", "build", "-o", shardKV(), "github.com/cairndb/cairn/examples/shardkv/cmd/shardkv")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	return build.CombinedOutput()
})

func shardKV() string { return filepath.Join(filepath.Dir(binary), "shardkv") }

// startDatabase starts the processes db1, db2, … of the sample database, each with storage for one group.
func startDatabase(t *testing.T, groups ...string) *cluster {
	t.Helper()
	return currentPrograms(t).startDatabase(t, groups...)
}

// programs contains the paths of the binaries of one version.
type programs struct{ cairn, shardKV string }

func programsIn(dir string) programs {
	return programs{cairn: filepath.Join(dir, "cairn"), shardKV: filepath.Join(dir, "shardkv")}
}

func currentPrograms(t *testing.T) programs {
	t.Helper()
	if out, err := buildShardKV(); err != nil {
		t.Fatalf("build shardkv: %v\n%s", err, out)
	}
	return programsIn(filepath.Dir(binary))
}

func (v programs) startDatabase(t *testing.T, groups ...string) *cluster {
	t.Helper()
	c, n := &cluster{t: t}, len(groups)
	addrs := freeAddrs(t, 2*n)
	for i, group := range groups {
		p := newProc(t, fmt.Sprint("db", i+1), addrs[i])
		p.exe = v.shardKV
		p.args = []string{
			"serve", "--name", p.name, "--dir", p.store, "--group", group, "--cairn", p.addr,
			"--join", strings.Join(addrs[:n], ","), "--listen", addrs[n+i],
		}
		p.start()
		c.procs = append(c.procs, p)
	}
	c.waitReplicated(3)
	c.awaitOutput(fmt.Sprintf(`(?s)(active.*){%d}`, n), "status")
	return c
}

// startAgents starts the nodes db1, db2, …, each with the sample database in a separate process, as the agent of the
// group orders.
func (v programs) startAgents(t *testing.T, n int) *cluster {
	t.Helper()
	c, addrs, sockets := &cluster{t: t}, freeAddrs(t, 2*n), shortDir(t)
	for i, addr := range addrs[:n] {
		name, endpoint := fmt.Sprint("db", i+1), addrs[n+i]
		socket := filepath.Join(sockets, name)
		agent := c.background(v.shardKV,
			fmt.Sprintf("serve --dir %s --listen %s --socket %s", dataDir(t), endpoint, socket))
		p := newProc(t, name, addr, "--name", name, "--join", strings.Join(addrs[:n], ","),
			"--bootstrap-expect", fmt.Sprint(n),
			"--agent", "group=orders,socket="+socket+",endpoint="+endpoint)
		p.exe, p.agent, agent.name = v.cairn, agent, name+"-agent"
		p.start()
		c.procs = append(c.procs, p)
	}
	c.waitReplicated(3)
	return c
}

// A restarted node with an agent requests no support at first. A leader that it got then would have no lease, and its
// shard would fail over.
func TestHandOverWaitsForRestartedNode(t *testing.T) {
	t.Parallel()
	c := currentPrograms(t).startAgents(t, 3)
	c.awaitOutput(`(?s)(active.*){3}`, "status")
	c.wantOutput("exit 0", "policy set balance=off")
	c.wantOutput("exit 0", "shard-group create orders --shards 1 --wait")
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db1")
	c.procs[2].term()
	restarted := time.Now()
	c.procs[2].start()
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db3")
	const led = `(?m)^(\S+) +db3 +leader-changed`
	c.awaitOutput(led, "events --all --shard orders/0")
	events := c.cairn("events", "--all", "--shard", "orders/0")
	for _, m := range regexp.MustCompile(led).FindAllStringSubmatch(events, -1) {
		at, err := time.Parse(time.RFC3339, m[1])
		mustDo(t, err)
		if after := at.Sub(restarted); after > 0 && after < leadership.MaxLoan {
			t.Errorf("db3 became the leader %s after its start, want at least %s", after, leadership.MaxLoan)
		}
	}
}

// background runs a program until the test ends.
func (c *cluster) background(exe, args string) *proc {
	p := newProc(c.t, "client", "")
	p.exe, p.args = exe, strings.Fields(args)
	p.start()
	return p
}

// shardRangeID matches the range of a shard, which no output may show.
var shardRangeID = regexp.MustCompile(`\br[0-9]{3}\b`)

// output runs a command at the first live node, and returns an error unless the output matches.
func (c *cluster) output(pattern, command string) error {
	out, code := cairnAt(c.alive()[0], strings.Fields(command)...)
	if !regexp.MustCompile(pattern).MatchString(fmt.Sprintf("%sexit %d", out, code)) || shardRangeID.MatchString(out) {
		return fmt.Errorf("cairn %s: want %#q and no range id of a shard, got:\n%sexit %d", command, pattern, out, code)
	}
	return nil
}

func (c *cluster) wantOutput(pattern, command string) {
	c.t.Helper()
	if err := c.output(pattern, command); err != nil {
		c.t.Error(err)
	}
}

func (c *cluster) awaitOutput(pattern, command string) {
	c.t.Helper()
	c.eventually(time.Minute, func() error { return c.output(pattern, command) })
}

func (c *cluster) cairnClient(cfg client.Config) *client.Client {
	c.t.Helper()
	cfg.Endpoints = append(cfg.Endpoints, c.endpoints()...)
	cl, err := client.New(cfg)
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { _ = cl.Close() })
	return cl
}

// shardKV runs a client command of the sample database.
func (c *cluster) shardKV(verb string, args ...string) string {
	c.t.Helper()
	out, err := exec.Command(shardKV(),
		append([]string{verb, "--group", "orders", "--cairn", c.alive()[0].addr}, args...)...).CombinedOutput()
	if err != nil {
		c.t.Fatalf("shardkv %s: %v\n%s", verb, err, out)
	}
	return strings.TrimSpace(string(out))
}

// TestOperateShards takes a shard group from its creation through moves, a decommission and the loss of its majority to
// its deletion.
func TestOperateShards(t *testing.T) {
	c := startDatabase(t, "orders", "orders", "orders", "orders")
	var refusals sync.WaitGroup // each command waits for more nodes before it is refused
	for args, want := range map[string]string{
		"orders replicas=5":             "5 copies need as many nodes .* has 4.*start the database on more nodes",
		"orders constraints=+zone=mars": `\+zone=mars: 0 available nodes match.*add nodes`,
		"ordres":                        "no node has a storage agent for shard group ordres.*start the database",
	} {
		refusals.Go(func() { c.wantOutput(want+".*\nexit 1", "shard-group create --shards 6 "+args) })
	}
	defer refusals.Wait()
	c.wantOutput("exit 0", "policy set balance=off")
	c.wantOutput("would create shard group orders", "shard-group create orders --shards 6 --dry-run")
	c.wantOutput("orders +6 .*active", "shard-group create orders --shards 6")
	c.awaitOutput(`(?s)6, 0 without a leader.*replicas +3.*(attached.*){4}`, "shard-group show orders")
	c.shardKV("put", "greeting", "hello")

	c.wantOutput("orders is a shard group", "range split --keyspace orders --key m")
	c.wantOutput("orders is a shard group", "range merge --keyspace orders --key m")
	c.wantOutput("use cairn shard-group drop orders", "keyspace drop orders --yes-delete-all-of orders")
	c.wantOutput("the last one is orders/5", "shard show orders/6")
	if _, err := c.cairnClient(client.Config{Keyspace: "orders"}).Put(t.Context(), "k", nil); err == nil ||
		!strings.Contains(err.Error(), "orders is a shard group") {
		t.Errorf("put into a shard group: got %v, want a refusal", err)
	}
	if out, err := run(time.Minute, "__complete", "shard", "move", "--host", c.procs[0].addr,
		""); !strings.Contains(out, "orders/5\n") {
		t.Errorf("completion: got %q, %v; want the shards", out, err)
	}
	c.moveShards()
	refusals.Wait()
	c.restoreWithoutShards()
	c.recoverShards()
	if got := c.shardKV("get", "greeting"); got != "hello" {
		t.Errorf("after the recovery: got %q, want hello", got)
	}

	c.background(shardKV(), "load --group orders --cairn "+c.procs[0].addr)
	c.awaitOutput(`B +[1-9][0-9]+ +attached`, "shard-group show orders")
	c.wantOutput("orders is in use.*stop its clients.*\nexit 1", "shard-group drop orders --yes-delete-all-of orders")
	c.wantOutput("dropped shard group orders with 6 shards",
		"shard-group drop orders --yes-delete-all-of orders --force")
}

func (c *cluster) moveShards() {
	follow := c.background(binary,
		"events --follow --shard orders/1 --kind leader-changed -o json --host "+c.procs[0].addr)
	c.awaitOutput("would start: .*orders/1", "shard move orders/1 --to db1,db2,db4 --dry-run")
	c.awaitOutput("(?s)orders/1 is on .*exit 0", "shard move orders/1 --to db1,db2,db4 --leader db1 --wait")
	c.wantOutput("db3 has no voter of orders/1.*cairn shard move", "shard transfer orders/1 --to db3")
	c.eventually(time.Minute, func() error { // on a busy machine, a failover may interfere
		return errors.Join(
			c.output("exit 0", "shard transfer orders/1 --to db1"),
			c.output("would transfer the leadership of orders/1 from db1 to db4",
				"shard transfer orders/1 --to db4 --dry-run"),
			c.output("transferred the leadership of orders/1 from db1 to db4", "shard transfer orders/1 --to db4"),
			c.output(`db4 +leader-changed +orders/1 +planned hand-over from db1`, "shard show orders/1"))
	})
	c.awaitOutput(`voter +caught up +\d+:\d+`, "shard show orders/1")
	c.awaitOutput("shard +orders/1, generation", "shard why orders/1")
	c.awaitOutput("(?s)checked 10 ranges.*exit 3", "node safe-to-stop db1 db2 db4")
	c.awaitOutput("safe to stop db4\nexit 0", "node safe-to-stop db4")
	c.awaitOutput("exit 0", "node drain db4 --wait")
	c.awaitOutput(`db4 +\S+ +[1-6] +0 `, "shard-group show orders")
	c.wantOutput("orders.*\nexit 1", "node decommission db3 db4 --dry-run")
	c.awaitOutput("exit 0", "node decommission db4 --wait")
	c.procs[3].kill()
	c.awaitOutput(`(orders/\d +led .* db[1-3],db[1-3],db[1-3]\n){6}`, "shard ls orders")
	c.wantOutput("exit 0", "debug check")
	c.wantOutput("orders/5", "status --ranges")

	follow.kill()
	var epochs []uint64
	for line := range strings.Lines(follow.log.String()) {
		var e struct{ Shard, Epoch uint64 }
		if json.Unmarshal([]byte(line), &e) == nil { // other lines are notices
			if e.Shard != 1 || slices.Contains(epochs, e.Epoch) {
				c.t.Errorf("events --follow: unexpected or repeated event %s", line)
			}
			epochs = append(epochs, e.Epoch)
		}
	}
	if len(epochs) < 3 {
		c.t.Errorf("events --follow: got epochs %v, want at least those of db1, db4 and its successor", epochs)
	}
}

// restoreWithoutShards checks that a snapshot of only the keys can be restored, and has no trace of the shards.
func (c *cluster) restoreWithoutShards() {
	file, p := filepath.Join(c.t.TempDir(), "snapshot"), newProc(c.t, "restored", freeAddrs(c.t, 1)[0])
	c.wantOutput("(?s)has only keys, and no .* shard groups.*exit 0", "snapshot save "+file)
	if _, err := run(time.Minute, "snapshot", "restore", file, "--store", p.store); err != nil {
		c.t.Fatal(err)
	}
	p.start()
	defer p.kill()
	(&cluster{c.t, []*proc{p}}).awaitOutput("STATE\nexit 0", "shard-group ls")
}

func (c *cluster) recoverShards() {
	c.procs[2].kill()
	c.awaitOutput(`orders +6 +0 +3 +db3\n`, "status")
	c.procs[1].kill()
	c.awaitOutput(`(orders/\d +no leader .*\n){6}`, "shard ls orders")
	plan, store := filepath.Join(c.t.TempDir(), "plan"), filepath.Join(c.procs[0].store, "cairn")
	c.wantOutput("(?s)orders/5.*exit 0", "recover plan "+plan+" --lost db2,db3")
	c.procs[0].kill()
	if _, err := run(time.Minute, "recover", "apply", plan, "--store", store); err != nil {
		c.t.Fatal(err)
	}
	c.procs[0].start()
	c.awaitOutput(`(orders/\d +led +db1 .*\n){6}`, "shard ls orders")
	c.wantOutput("first leader|planned hand-over", "events --kind leader-changed") // recorded before the restart
	c.wantOutput("possible-loss +orders/1", "events --kind possible-loss --since 1h")
}
