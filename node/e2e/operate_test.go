package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	_ "google.golang.org/grpc/health" // enables healthCheckConfig

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/rig"
)

// opState is the output of `cairn op show -o json`.
type opState struct {
	ID      uint64   `json:"id"`
	State   string   `json:"state"`
	Nodes   []uint64 `json:"nodes"`
	Total   uint64   `json:"total"`
	Left    uint64   `json:"left"`
	Waiting string   `json:"waiting"`
	Outcome string   `json:"outcome"`
}

// cairnAt runs a command against a node, and returns its combined output and its exit code.
func cairnAt(p *proc, args ...string) (string, int) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, binary, append(rig.Confirmed(args), "--host", p.addr)...)
	out, _ := cmd.CombinedOutput() // its exit code says what went wrong
	return string(out), cmd.ProcessState.ExitCode()
}

// want runs a command that must succeed, and returns its output.
func (c *cluster) want(p *proc, args ...string) string {
	c.t.Helper()
	out, code := cairnAt(p, args...)
	if code != 0 {
		c.t.Fatalf("cairn %s: exit %d\n%s", strings.Join(args, " "), code, out)
	}
	return out
}

// wantRefusal runs a command that must exit with code 1 and print the given text.
func (c *cluster) wantRefusal(p *proc, says string, args ...string) {
	c.t.Helper()
	if out, code := cairnAt(p, args...); code != 1 || !strings.Contains(out, says) {
		c.t.Errorf("cairn %s: exit %d, want 1 and %q\n%s", strings.Join(args, " "), code, says, out)
	}
}

func (c *cluster) op(p *proc, id uint64) (*opState, error) {
	out, err := run(10*time.Second, "op", "show", fmt.Sprint(id), "-o", "json", "--host", p.addr)
	if err != nil {
		return nil, err
	}
	op := &opState{}
	return op, json.Unmarshal([]byte(out), op)
}

// startOperation runs a command that starts an operation, and returns the operation's ID.
func (c *cluster) startOperation(p *proc, args ...string) uint64 {
	c.t.Helper()
	op := &opState{}
	if err := json.Unmarshal([]byte(c.want(p, append(args, "-o", "json")...)), op); err != nil || op.ID == 0 {
		c.t.Fatalf("%v: %v, %v", args, op, err)
	}
	return op.ID
}

// join starts one more node, and waits until it is active.
func (c *cluster) join(flags ...string) *proc {
	c.t.Helper()
	p := newProc(c.t, fmt.Sprintf("node%d", len(c.procs)+1), freeAddrs(c.t, 1)[0],
		append([]string{"--join", strings.Join(c.endpoints(), ",")}, flags...)...)
	p.start()
	c.procs = append(c.procs, p)
	c.eventually(30*time.Second, func() error {
		s, err := c.status(p)
		if err == nil && (len(s.Nodes) != len(c.procs) || s.Nodes[len(s.Nodes)-1].State != "active") {
			err = fmt.Errorf("%v", s.Nodes)
		}
		return err
	})
	return p
}

// countByNode returns how many ranges each node leads and how many replicas it holds, according to p.
func (c *cluster) countByNode(p *proc) (led, held map[uint64]int) {
	c.t.Helper()
	led, held = map[uint64]int{}, map[uint64]int{}
	s, err := c.status(p)
	if err != nil {
		c.t.Fatal(err)
	}
	for _, r := range s.Ranges {
		led[r.Leader.Node]++
		for _, rep := range r.Replicas {
			held[rep.Node]++
		}
	}
	return led, held
}

// load writes and reads keys with a timeout of one second, until stop is called. stop returns an error if any request
// has failed. The client follows the health checks, as docs/how-to/maintain-nodes.md#decommission-a-node describes.
func (c *cluster) load() (stop func() error) {
	cl := c.clientWith(clientv3.Config{Endpoints: c.endpoints(), DialOptions: []grpc.DialOption{
		grpc.WithDisableServiceConfig(),
		grpc.WithDefaultServiceConfig(`{"loadBalancingPolicy": "round_robin", "healthCheckConfig": {}}`),
	}})
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	var mu sync.Mutex
	var failed []error
	count := 0
	for w := range 2 {
		wg.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				one, end := context.WithTimeout(context.Background(), time.Second)
				key := fmt.Sprintf("load/%d/%d", w, i%100)
				_, err := cl.Put(one, key, fmt.Sprint(i))
				if err == nil {
					_, err = cl.Get(one, key)
				}
				end()
				mu.Lock()
				count++
				if err != nil {
					failed = append(failed, fmt.Errorf("%s, at %s: %w", key, time.Now().Format("15:04:05.000"), err))
				}
				mu.Unlock()
			}
		})
	}
	return func() error {
		cancel()
		wg.Wait()
		c.t.Logf("%d requests", count)
		if len(failed) > 0 {
			return fmt.Errorf("%d of %d requests failed; the first: %w", len(failed), count, failed[0])
		}
		if count < 10 {
			return fmt.Errorf("only %d requests were made", count)
		}
		return nil
	}
}

// One node is drained, and another is decommissioned. A client with a timeout of one second sees no error.
func TestDrainAndDecommissionUnderLoad(t *testing.T) {
	c := startCluster(t, 4)
	at := c.procs[0]
	stop := c.load()

	led, _ := c.countByNode(at)
	var leader uint64
	for n := range led {
		if leader == 0 || led[n] > led[leader] {
			leader = n
		}
	}
	name := fmt.Sprintf("n%d", leader)
	out := c.want(at, "node", "drain", name, "--wait", "--timeout", "60s")
	if !strings.Contains(out, "done") {
		t.Errorf("drain: %s", out)
	}
	if led, _ := c.countByNode(at); led[leader] != 0 {
		t.Errorf("%s is drained, and leads %d ranges", name, led[leader])
	}
	c.want(at, "node", "uncordon", name)

	s, err := c.status(at)
	if err != nil {
		t.Fatal(err)
	}
	leaving := s.Nodes[slices.IndexFunc(s.Nodes, func(n statusNode) bool {
		return n.Address != at.addr && n.ID != leader
	})]
	gone, name := leaving.ID, leaving.Name
	p := c.procs[slices.IndexFunc(c.procs, func(p *proc) bool { return p.addr == leaving.Address })]
	awaitReadyz := func(want int) {
		c.eventually(30*time.Second, func() error {
			if code, response, err := getPage(p, "/readyz"); code != want {
				return fmt.Errorf("readyz of %s: got %d %s (%v), want %d", name, code, response, err, want)
			}
			return nil
		})
	}
	c.want(at, "node", "decommission", name)
	awaitReadyz(http.StatusServiceUnavailable)
	c.want(at, "node", "recommission", name)
	awaitReadyz(http.StatusOK)
	out = c.want(at, "node", "decommission", name, "--wait", "--timeout", "90s")
	if !strings.Contains(out, "left for good") {
		t.Errorf("decommission: %s", out)
	}
	p.wait(30 * time.Second)
	if _, held := c.countByNode(at); held[gone] != 0 {
		t.Errorf("%s has left, and holds %d replicas", name, held[gone])
	}
	if err := stop(); err != nil {
		t.Error(err)
	}
	c.wantRefusal(at, "left, which is final", "node", "drain", name)
	c.wantRefusal(at, "left", "node", "recommission", name)
	if out := c.want(at, "op", "ls", "--all"); !strings.Contains(out, "drain") ||
		!strings.Contains(out, "decommission "+name) {
		t.Errorf("op ls: %s", out)
	}
}

// An operation that cannot succeed is refused before it starts, with the reason and a remedy.
func TestOperationsRefused(t *testing.T) {
	c := startCluster(t, 4)
	at := c.procs[1]
	// What is refused depends on where replicas are. Wait for the moves that have started, and allow no others.
	c.want(at, "policy", "set", "balance=off")
	last, since := "", time.Now()
	c.eventually(60*time.Second, func() error {
		s, err := c.status(at)
		if err != nil {
			return err
		}
		var generations []string
		for _, r := range s.Ranges {
			generations = append(generations, fmt.Sprintf("r%d %d", r.ID, r.Generation))
		}
		if now := strings.Join(generations, ", "); now != last {
			last, since = now, time.Now()
		}
		if time.Since(since) < 4*time.Second {
			return fmt.Errorf("replicas moved a moment ago: %s", last)
		}
		return nil
	})
	s, err := c.status(at)
	if err != nil {
		t.Fatal(err)
	}
	zone1, names := "", map[uint64]string{}
	for _, n := range s.Nodes {
		names[n.ID] = n.Name
		if n.Locality == "zone=z1" {
			zone1 = n.Name
		}
	}
	var holders []string // the nodes with a replica of the default keyspace
	for _, r := range s.Ranges {
		for _, rep := range r.Replicas {
			if r.Keyspace == "default" {
				holders = append(holders, names[rep.Node])
			}
		}
	}
	c.wantRefusal(at, "node n9", "node", "drain", "n9")
	c.wantRefusal(at, "range r77", "range", "move", "--range", "r77", "--to", "n1")
	c.wantRefusal(at, "range r77", "range", "transfer", "--range", "r77", "--to", "n1")
	c.wantRefusal(at, "range r77", "range", "why", "r77")
	c.wantRefusal(at, "operation 7 does not exist", "op", "cancel", "7")
	c.wantRefusal(at, "would have no leader", append([]string{"node", "drain"}, holders...)...)
	c.wantRefusal(at, " cannot be removed: it is active", "node", "rm", "n2", "--yes-it-is-dead", "n2")
	c.wantRefusal(at, "zone=mars", "policy", "set", "constraints=+zone=mars")
	c.wantRefusal(at, "keyspace x does not exist", "policy", "show", "--keyspace", "x")
	c.wantRefusal(at, "add nodes", append([]string{"node", "decommission"}, holders[:2]...)...)
	c.want(at, "policy", "set", "constraints=+zone=z1:1")
	c.wantRefusal(at, "+zone=z1:1", "node", "decommission", zone1) // the only node of its zone
	c.want(at, "policy", "set", "constraints=default")
	if out, code := cairnAt(at, "node", "safe-to-stop", holders[0], holders[1]); code != 3 ||
		!strings.Contains(out, "not safe to stop") {
		t.Errorf("two of three can be stopped: exit %d\n%s", code, out)
	}

	// A node with a hold counts as stopped when the next operator asks.
	held := c.want(at, "node", "safe-to-stop", holders[0], "--hold", "1h")
	if !strings.Contains(held, "held for 1h0m0s by operation") {
		t.Errorf("%s", held)
	}
	if out, code := cairnAt(at, "node", "safe-to-stop", holders[1]); code != 3 ||
		!strings.Contains(out, holders[0]+" as stopped because of a hold") {
		t.Errorf("with %s held, %s can be stopped: exit %d\n%s%s%s",
			holders[0], holders[1], code, out, c.want(at, "op", "ls"), c.want(at, "status", "--ranges"))
	}
	if out := c.want(at, "op", "ls"); !strings.Contains(out, "hold "+holders[0]) {
		t.Errorf("op ls: %s", out)
	}
	// Every node accepts these commands. A node without a replica of the range forwards them.
	hold := strings.Fields(strings.Split(c.want(at, "op", "ls"), "\n")[1])[0]
	for i, p := range c.procs {
		if out := c.want(p, "range", "why", "r4"); !strings.Contains(out, "scheduler") ||
			!strings.Contains(out, "ELIGIBLE") {
			t.Errorf("range why: %s", out)
		}
		to := holders[1+i%2] // skip the node with the hold, which must not get leaderships
		if out := c.want(p, "range", "transfer", "--range", "r4", "--to", to); !strings.Contains(out, " to "+to+"\n") &&
			!strings.Contains(out, to+" already leads r4") {
			t.Errorf("transfer: %s", out)
		}
		if out, code := cairnAt(p, "op", "show", "--wait", hold, "--timeout", "300ms"); code != 5 ||
			!strings.Contains(out, "operation "+hold+": running") {
			t.Errorf("watch: exit %d\n%s", code, out)
		}
	}
	c.want(at, "op", "cancel", hold)
	if out, code := cairnAt(at, "op", "show", "--wait", hold); code != 4 || !strings.Contains(out, "cancelled") {
		t.Errorf("watch: exit %d\n%s", code, out)
	}
}

// sysLeader returns the process that leads sys.
func (c *cluster) sysLeader(at *proc) (leader *proc) {
	c.t.Helper()
	c.eventually(30*time.Second, func() error {
		s, err := c.status(at)
		if err != nil {
			return err
		}
		for _, r := range s.Ranges {
			for _, p := range c.alive() {
				if r.Keyspace == "sys" && r.Leader.Address == p.addr {
					leader = p
				}
			}
		}
		if leader == nil {
			return fmt.Errorf("no node leads sys")
		}
		return nil
	})
	return leader
}

// nodeOf returns the node id of a process.
func (c *cluster) nodeOf(p *proc) uint64 { return c.recordOf(p).ID }

func (c *cluster) recordOf(p *proc) (node statusNode) {
	c.t.Helper()
	s, err := c.status(p)
	if err != nil {
		c.t.Fatal(err)
	}
	for _, n := range s.Nodes {
		if n.Address == p.addr {
			node = n
		}
	}
	return node
}

// Two of three nodes can leave once the operator has run the commands that the refusal suggests. The last node then
// serves alone.
func TestShrinkToOneNode(t *testing.T) {
	c := startCluster(t, 3)
	at := c.procs[0]
	c.want(at, "policy", "set", "replicas=1") // not enough: Cairn's own keyspaces have separate policies
	leaving := []string{"node", "decommission", c.recordOf(c.procs[1]).Name, c.recordOf(c.procs[2]).Name}
	output, code := cairnAt(at, leaving...)
	_, commands, found := strings.Cut(strings.TrimSpace(output), "lower the number of replicas first: ")
	if code == 0 || !found {
		t.Fatalf("exit %d, and no remedy: %s", code, output)
	}
	for command := range strings.SplitSeq(commands, " && ") {
		c.want(at, strings.Fields(command)[1:]...)
	}
	c.want(at, append(leaving, "--wait", "--timeout", "90s")...)
	for _, p := range c.procs[1:] {
		p.kill()
	}
	cl := c.client(at.addr)
	if _, err := cl.Put(t.Context(), "alone", "yes"); err != nil {
		t.Error(err)
	}
}

// An operation can be canceled, paused and resumed. It continues when its driver, the leader of sys, is killed.
func TestOperationOutlivesItsDriver(t *testing.T) {
	c := startCluster(t, 4)
	c.join("--locality", "zone=z5")
	driver := c.sysLeader(c.procs[0])
	others := slices.DeleteFunc(slices.Clone(c.procs), func(p *proc) bool { return p == driver })
	at, gone := others[0], others[1]
	leaves := c.nodeOf(gone) // ask now, because the process exits once the node has left
	name := c.recordOf(gone).Name

	id := c.startOperation(at, "node", "decommission", name)
	if again := c.startOperation(others[2], "node", "decommission", name); again != id {
		t.Errorf("the same was started twice: operations %d and %d", id, again)
	}
	c.wantRefusal(at, fmt.Sprintf("operation %d (decommission %s) is active", id, name), "node", "drain", name)
	c.want(at, "op", "cancel", fmt.Sprint(id))
	if op, err := c.op(at, id); err != nil || op.State != "cancelled" {
		t.Errorf("%v, %v", op, err)
	}
	if out := c.want(at, "node", "cordon", name); !strings.Contains(out, "active  yes") {
		t.Errorf("after the cancel it is not active: %s", out)
	}
	c.want(at, "node", "uncordon", name)

	id = c.startOperation(at, "node", "decommission", name)
	c.want(at, "op", "pause", fmt.Sprint(id))
	driver.kill()
	c.eventually(30*time.Second, func() error { // sys elects another leader
		_, err := run(10*time.Second, "op", "resume", fmt.Sprint(id), "--host", at.addr)
		return err
	})
	if out, code := cairnAt(at, "op", "show", "--wait", fmt.Sprint(id), "--timeout", "100s"); code != 0 ||
		!strings.Contains(out, "left for good") {
		op, err := c.op(at, id)
		t.Fatalf("exit %d: %s\n%v, %v", code, out, op, err)
	}
	if _, held := c.countByNode(at); held[leaves] != 0 {
		t.Errorf("it has left, and holds %d replicas", held[leaves])
	}
}

// Canceling a move removes the new learner long before its snapshot would be complete, and leaves the voters unchanged.
// The tests of node/ranges and the simulator check how quickly that happens.
func TestCancelledMoveStops(t *testing.T) {
	c := startCluster(t, 4)
	at := c.procs[0]
	// The copy takes half a minute.
	c.want(at, "policy", "set", "snapshot_rate=1MiB", "balance=off", "pause_latency=10000%")
	cl := c.client()
	noise := rand.New(rand.NewPCG(1, 2))
	for i := range 480 {
		value := make([]byte, 64<<10)
		for j := range value {
			value[j] = byte(noise.Uint32())
		}
		if _, err := cl.Put(t.Context(), fmt.Sprintf("large/%d", i), string(value)); err != nil {
			t.Fatal(err)
		}
	}
	replicasOf := func(id base.RangeID) (leader uint64, voters, learners []uint64) {
		t.Helper()
		s, err := c.status(at)
		if err != nil {
			t.Fatal(err)
		}
		for _, r := range s.Ranges {
			if r.ID != uint64(id) {
				continue
			}
			leader = r.Leader.Node
			for _, rep := range r.Replicas {
				if rep.Role == "voter" {
					voters = append(voters, rep.Node)
				} else {
					learners = append(learners, rep.Node)
				}
			}
		}
		slices.Sort(voters)
		return leader, voters, learners
	}
	// The leader of the index range schedules moves. It must learn of the operation and of its cancellation even if it
	// has no replica of sys.
	_, sysVoters, _ := replicasOf(base.RangeSys)
	_, index, _ := replicasOf(base.RangeMeta)
	if i := slices.IndexFunc(index, func(n uint64) bool { return !slices.Contains(sysVoters, n) }); i >= 0 {
		c.want(at, "range", "transfer", "--range", base.RangeMeta.String(), "--to", fmt.Sprintf("n%d", index[i]))
		t.Logf("node %d decides, and has no replica of sys", index[i])
	}
	replicas := func() (leader uint64, voters, learners []uint64) { return replicasOf(base.RangeDefault) }
	leader, before, learners := replicas()
	if leader == 0 || len(before) != 3 || len(learners) != 0 {
		t.Fatalf("the range is led by %d, with voters %v and learners %v", leader, before, learners)
	}
	out := slices.IndexFunc(before, func(n uint64) bool { return n != leader })
	var to []string
	for n := range uint64(4) {
		if n+1 != before[out] {
			to = append(to, fmt.Sprintf("n%d", n+1))
		}
	}
	id := c.startOperation(at, "range", "move", "--range", base.RangeDefault.String(), "--to", strings.Join(to, ","))
	c.eventually(30*time.Second, func() error {
		if _, voters, learners := replicas(); len(learners) != 1 {
			return fmt.Errorf("voters %v, learners %v", voters, learners)
		}
		return nil
	})
	c.want(at, "op", "cancel", fmt.Sprint(id))
	cancelled := time.Now()
	c.eventually(20*time.Second, func() error { // well before the copy would be complete
		if _, _, learners := replicas(); len(learners) > 0 {
			return fmt.Errorf("learners %v", learners)
		}
		return nil
	})
	t.Logf("what was started was taken back within %s", time.Since(cancelled).Round(time.Millisecond))
	if _, after, _ := replicas(); !slices.Equal(after, before) {
		t.Errorf("the voters were %v and are %v", before, after)
	}
}

// An operator may stop a drained node at any moment.
func TestDrainedNodeLeadsNoNewRange(t *testing.T) {
	c := startCluster(t, 3)
	c.waitReplicated(3)
	drained := c.nodeOf(c.procs[0])
	c.cairn("node", "drain", fmt.Sprint("n", drained), "--wait")
	for i := range 10 {
		c.cairn("keyspace", "create", fmt.Sprint("new", i), "--sharded")
		if led, _ := c.countByNode(c.procs[0]); led[drained] > 0 {
			t.Fatalf("after %d new keyspaces, the drained node leads %d ranges", i+1, led[drained])
		}
	}
}
