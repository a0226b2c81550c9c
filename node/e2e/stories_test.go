package e2e

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// holdings counts the copies and the leaders of the group orders, by the name of the node.
type holdings struct{ copies, leaders map[string]int }

// The counts in the lines are compared with the descriptors of the shards, which owe nothing to events.
func TestEventsTellOneLineForEachCause(t *testing.T) {
	needMachines(t)
	c := startSites(t, 6, 12, false /* agents */)
	c.awaitSettled()
	c.awaitOutput(`db\d.* joined the cluster|6 nodes joined the cluster`, "events")
	c.wantOutput(`created the group orders with 12 shards in [\d.]+ m?s\n`, "events")

	c.wantOutput("exit 0", "policy set balance=off replace_after=20s")
	before, since := c.awaitSettled(), time.Now()
	follow := c.background(binary, "events --follow --since 1s -o json --host "+c.procs[0].addr)
	c.procs[2].kill()
	c.awaitOutput("replaced", "events")
	c.awaitSettled()
	lines := c.wantLines(since,
		fmt.Sprintf(`db3 failed; %d shards have new leaders after [\d.]+ m?s`, before.leaders["db3"]),
		fmt.Sprintf(`replaced (at least )?%d copies lost on db3( in [\d.]+ m?s)?`, before.copies["db3"]))
	c.wantTrueFailoverTime(lines[0], since, 0 /* unnoticed */)
	c.wantOutput(`db3 failed.*\n(    .*\n)*    .* leader-changed .* failover from db3`, "events --steps --node db3")
	c.wantOutput(` election +r\d | placement +r\d `, "events --all --limit 5000")

	c.procs[2].start()
	c.awaitOutput(`db3 failed; .*; it was back after [\d.]+ (s|min)\n`, "events")
	c.wantOutput("exit 0", "policy set balance=default")
	c.awaitSettled()
	follow.kill()
	wantFollowedOutage(t, follow.log.String())
	since = time.Now()
	schedulers := c.countSchedulers()
	c.addNode("z0")
	after := c.awaitSettled()
	copies := after.copies["db7"]
	moved := fmt.Sprintf(`moved %d copies to db7 for balance in [\d.]+ m?s`, copies)
	if c.countSchedulers() > schedulers { // the next one does not know what its predecessor has decided
		for done := range copies + 1 { // the unknown moves must account for the other copies
			moved += fmt.Sprintf(`|moved %d cop(y|ies) to db7 for balance, [%d-9] with an unknown outcome`,
				done, max(1, copies-done))
		}
	}
	c.wantLines(since, `db7 joined the cluster`, `(`+moved+`)`,
		`(moved \d+ leaders? to .* for balance in [\d.]+ m?s)?`)

	c.wantOutput("exit 0", "policy set balance=off")
	before, since = c.awaitSettled(), time.Now()
	c.wantOutput("exit 0", "node drain db2 --wait")
	c.awaitSettled()
	c.wantLines(since,
		fmt.Sprintf(`drained db2 in [\d.]+ m?s: %d leaders? moved \(operation 1\)`, before.leaders["db2"]))

	before, since = c.awaitSettled(), time.Now()
	c.procs[4].term()
	handedOver := fmt.Sprintf(`it handed over %d shards`, before.leaders["db5"])
	if before.leaders["db5"] == 1 {
		handedOver = `it handed over orders/\d+`
	}
	c.awaitOutput(`db5 stopped; `+handedOver+`\n`, "events")
	c.procs[4].start()
	c.awaitSettled()
	c.wantLines(since, `db5 restarted; `+handedOver+`; it was back after [\d.]+ m?s`)

	before, since = c.awaitSettled(), time.Now()
	c.wantOutput("exit 0", "node decommission db7 --wait")
	c.awaitSettled()
	c.wantLines(since, fmt.Sprintf(`decommissioned db7 in [\d.]+ m?s: (at least )?%d copies moved \(operation 2\)`,
		before.copies["db7"]))
}

func TestEventsTellOfLostZoneAndLostQuorum(t *testing.T) {
	needMachines(t)
	c := startSites(t, 6, 12, false /* agents */)
	c.awaitSettled()
	c.wantOutput("exit 0", "policy set balance=off")
	before, since := c.awaitSettled(), time.Now()
	zone, others := []*proc{c.procs[2], c.procs[5]}, []*proc{c.procs[0], c.procs[1], c.procs[3], c.procs[4]}
	cut := func(cut bool) {
		c.cutFrom(zone, others, cut)
		c.cutFrom(others, zone, cut)
	}
	cut(true)
	lost := fmt.Sprintf(`zone z2 \(db3 and db6\) was lost; %d shards have new leaders after [\d.]+ s`,
		before.leaders["db3"]+before.leaders["db6"])
	<-time.After(20 * time.Second)
	c.wantTrueFailoverTime(c.wantLines(since, lost)[0], since, 500*time.Millisecond /* until a heartbeat is due */)
	cut(false)
	c.awaitSettled()
	c.wantLines(since, lost+`; it was back after [\d.]+ s`) // the zone's own logs add no line

	for _, p := range c.procs[1:] {
		p.kill()
	}
	c.awaitOutput(`there is no reachable leader for .*orders(.|\n)*\nnow +no quorum for `, "events")
}

func TestEventsTellOfFailedDatabaseAndTransfer(t *testing.T) {
	needMachines(t)
	c := startRepairing(t, 3, 1, time.Hour)
	c.awaitSettled()
	since := time.Now()
	c.wantOutput("exit 0", "shard transfer orders/0 --to db2")
	c.agents[1].kill()
	c.awaitOutput("db2 lost the agent of orders .*has a new leader", "events")
	c.agents[1].start()
	c.awaitOutput("the agent was back", "events")
	c.wantLines(since, `moved the leader of orders/0 from db1 to db2 on request( in [\d.]+ m?s)?`,
		`db2 lost the agent of orders \(.*\); orders/0 has a new leader on db[13]( [\d.]+ m?s later)?; `+
			`the agent was back after [\d.]+ m?s`)
}

// wantFollowedOutage checks that --follow has printed the outage of db3 under one ID, and each of its states once.
func wantFollowedOutage(t *testing.T, output string) {
	t.Helper()
	type state struct {
		ID, Message string
		Ongoing     bool
	}
	var states []state
	for line := range strings.Lines(output) {
		var s state
		if json.Unmarshal([]byte(line), &s) != nil || !strings.HasPrefix(s.Message, "db3 ") {
			continue
		}
		if len(states) > 0 && (s == states[len(states)-1] || s.ID != states[0].ID) {
			t.Errorf("a line is repeated, or has another ID:\n%s", output)
		}
		states = append(states, s)
	}
	if len(states) < 2 || !states[0].Ongoing || states[len(states)-1].Ongoing {
		t.Errorf("want the outage of db3 first as ongoing, and then as ended, got:\n%s", output)
	}
}

// addNode starts another node on a new machine.
func (c *sites) addNode(zone string) {
	n := len(c.procs) + 1
	m := world.AddMachine(fmt.Sprint("db", n), netip.AddrFrom4([4]byte{10, 0, 0, byte(n)}))
	m.CPUs = 2
	p := newProc(c.t, fmt.Sprint("db", n), m.IP.String()+":7400")
	p.exe, p.env = shardKV(), []string{m.Env()}
	p.args = strings.Fields(fmt.Sprintf("serve --group orders --dir %s --listen %s:7500 --cairn %s --insecure "+
		"--name %s --locality zone=%s --join %s", p.store, m.IP, p.addr, p.name, zone, c.procs[0].addr))
	c.procs, c.machines[p] = append(c.procs, p), m
	p.start()
}

// awaitSettled returns the holdings once they have stayed the same for so long that the next event starts a new story.
func (c *sites) awaitSettled() holdings {
	c.t.Helper()
	var last holdings
	c.eventually(20*time.Minute, func() error {
		before := c.holdings()
		<-time.After(70 * time.Second)
		last = c.holdings()
		if !maps.Equal(last.copies, before.copies) || !maps.Equal(last.leaders, before.leaders) {
			return fmt.Errorf("the holdings still change: %v", last)
		}
		return nil
	})
	return last
}

func (c *sites) holdings() holdings {
	c.t.Helper()
	admin := clusterpb.NewClusterClient(dialRaw(c.t, c.alive()[0].addr))
	st, err := admin.Status(c.t.Context(), &clusterpb.StatusRequest{Ranges: true})
	mustDo(c.t, err)
	h := holdings{map[string]int{}, map[string]int{}}
	for _, n := range st.Nodes {
		for _, r := range st.Ranges {
			if d := r.Descriptor_; d.Shard != nil && desc.ReplicaOn(d, base.NodeID(n.Node.NodeId)) != nil {
				h.copies[n.Node.Name]++
			}
			if r.Descriptor_.GetShardLeader().GetNodeId() == n.Node.NodeId {
				h.leaders[n.Node.Name]++
			}
		}
	}
	return h
}

// wantLines checks that the default lines that began after a time are exactly the given ones, in any order. A pattern
// that matches the empty string is optional. It returns the lines in the order of the patterns.
func (c *sites) wantLines(since time.Time, patterns ...string) (matched []string) {
	c.t.Helper()
	var lines []string
	for _, e := range c.eventsSince(since.Add(-time.Second)) {
		lines = append(lines, e.Message)
	}
	c.t.Log(strings.Join(lines, "\n"))
	for _, pattern := range patterns {
		re := regexp.MustCompile("^" + pattern + "$")
		if i := slices.IndexFunc(lines, re.MatchString); i >= 0 {
			matched = append(matched, lines[i])
			lines = slices.Delete(lines, i, i+1)
		} else if !re.MatchString("") {
			c.t.Fatalf("no line matches %#q:\n%s", pattern, c.cairn("events", "--steps", "--limit", "4"))
		}
	}
	if len(lines) > 0 {
		c.t.Fatalf("unexpected lines %q:\n%s", lines, c.cairn("events", "--steps", "--limit", "4"))
	}
	return matched
}

type printedEvent struct {
	Time    time.Time
	Message string
	Node    uint64
	Group   string
}

func (c *sites) eventsSince(since time.Time, flags ...string) (events []printedEvent) {
	c.t.Helper()
	for line := range strings.Lines(c.cairn(append([]string{"events", "-o", "json"}, flags...)...)) {
		var e printedEvent
		if json.Unmarshal([]byte(line), &e) == nil && !e.Time.Before(since) { // other lines are notices
			events = append(events, e)
		}
	}
	return events
}

// countSchedulers returns how often a node has started the scheduler of `meta`, which places the shards.
func (c *sites) countSchedulers() (starts int) {
	for _, p := range c.procs {
		starts += strings.Count(p.log.String(), `msg="scheduler started" index=r2`)
	}
	return starts
}

// wantTrueFailoverTime compares the time in a line with the time from the fault to the last failover. The line
// may lack a time in which the fault could not be noticed.
func (c *sites) wantTrueFailoverTime(line string, fault time.Time, unnoticed time.Duration) {
	c.t.Helper()
	figure := regexp.MustCompile(`leaders after ([\d.]+) (m?s)`).FindStringSubmatch(line)
	got, err := time.ParseDuration(figure[1] + figure[2])
	mustDo(c.t, err)
	var want time.Duration
	for _, e := range c.eventsSince(fault, "--kind", "leader-changed") {
		if strings.HasPrefix(e.Message, "failover") {
			want = e.Time.Sub(fault)
		}
	}
	c.t.Logf("the line says %s, and the truth is %s", got, want)
	const rounding = 60 * time.Millisecond
	if got > want+rounding || got < want-unnoticed-rounding {
		c.t.Errorf("%q: got %s, want about %s", line, got, want)
	}
}
