package e2e

import (
	"bytes"
	"context"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/linearizability/raftprobe"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/agent"
)

// These tests run linearizability/raftprobe, which elects its own leaders, and panics if Cairn breaks a promise of
// shard.Raft. modes_test.go has the features that this mode shares with the others.

// probed is a cluster with the shard orders/0, on the nodes db1, db2, … in the zones z1, z2, …. The agent of each
// node is linearizability/cmd/probe.
type probed struct {
	*witnessed
	mode   desc.Mode
	shared string // a directory of all machines
}

// startProbed starts nodes whose databases can run a group in a mode. It does not create that group.
func startProbed(t *testing.T, mode desc.Mode, nodes int) *probed {
	needMachines(t)
	c := &probed{mode: mode, shared: t.TempDir()}
	c.witnessed = &witnessed{sites: &sites{cluster: &cluster{t: t}, machines: machines{}}, sockets: shortDir(t)}
	for i := range nodes {
		c.addMachine(fmt.Sprint("z", i+1))
	}
	c.waitReplicated(3)
	c.awaitOutput(fmt.Sprintf(`(?s)(active.*){%d}`, nodes), "node ls")
	return c
}

// startSelfElecting returns a cluster whose shard has its copies on the first nodes, and its leader on db1.
func startSelfElecting(t *testing.T, nodes, copies int) *probed {
	c := startProbed(t, desc.ModeSelfElecting, nodes)
	c.placeGroup(copies, "")
	return c
}

func (c *probed) addMachine(zone string) {
	number := len(c.procs) + 1
	name := fmt.Sprint("db", number)
	m := world.AddMachine(name, netip.AddrFrom4([4]byte{10, 0, 0, byte(number)}))
	socket, endpoint := filepath.Join(c.sockets, name), fmt.Sprintf("%s:%d", m.IP, databasePort)
	a := newProc(c.t, name+"-agent", "")
	a.exe, a.env = buildProgram(c.t, "linearizability/cmd/probe"), []string{m.Env()}
	a.args = strings.Fields(fmt.Sprintf("serve --dir %s --socket %s --listen %s --repository %s/backups",
		a.store, socket, endpoint, c.shared))
	switch c.mode {
	case desc.ModeSelfElecting:
		a.args = append(a.args, "--raft-ledger", string(c.ledger()))
	case desc.ModeDataless:
		a.args, socket = append(a.args, "--owners", "orders"), socket+"orders"
	}
	p := newProc(c.t, name, m.IP.String()+":7400", "--insecure", "--name", name, "--bootstrap-expect", "3",
		"--locality", "zone="+zone, "--join", "10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400",
		"--agent", fmt.Sprintf("group=orders,socket=%s,endpoint=%s", socket, endpoint))
	p.env = a.env
	c.procs, c.agents, c.machines[p] = append(c.procs, p), append(c.agents, a), m
	a.start()
	p.start()
}

func (c *probed) ledger() raftprobe.Ledger {
	return raftprobe.Ledger(filepath.Join(c.shared, "ledger"))
}

// placeGroup creates the group on the first nodes, lets db1 lead, and writes to it.
func (c *probed) placeGroup(copies int, flags string) {
	c.copies = slices.Clone(c.procs[:copies])
	c.createGroup(flags)
	c.moveTo(c.copies...)
	c.wantService("at the start")
}

// moveTo moves the shard to some nodes, of which the first leads.
func (c *probed) moveTo(nodes ...*proc) {
	c.t.Helper()
	var names []string
	for _, p := range nodes {
		names = append(names, p.name)
	}
	c.awaitOutput("exit 0", "shard move orders/0 --wait --to "+strings.Join(names, ","))
	c.awaitOutput("exit 0", "shard transfer orders/0 --to "+names[0])
}

// wantService checks that the shard has a leader, accepts writes, and has lost none.
func (c *probed) wantService(when string) {
	c.t.Helper()
	if c.mode != desc.ModeDataless {
		c.wantWrites(when, true)
		c.wantNoLoss()
	}
	c.awaitOutput(`orders/0 +led`, "shard ls orders")
}

// awaitHealth waits until the shard has the given number of working followers, and the status is green.
func (c *probed) awaitHealth(followers int) {
	c.t.Helper()
	c.eventually(2*time.Minute, func() error {
		<-time.After(time.Second)
		if out := c.cairn("shard", "show", "orders/0"); strings.Count(out, " caught up ") != followers {
			return fmt.Errorf("want %d copies that have caught up:\n%s", followers, out)
		}
		return c.output("exit 0", "status --check")
	})
}

// awaitCopies waits until the shard has exactly three copies, on the given nodes.
func (c *probed) awaitCopies(names ...string) {
	c.t.Helper()
	pattern := fmt.Sprintf(` ((%s),?){3}\n`, strings.Join(names, "|"))
	c.eventually(2*time.Minute, func() error {
		<-time.After(time.Second)
		return c.output(pattern, "shard ls orders")
	})
}

// memberOn returns the ID of the member that the descriptor lists for a node, or 0.
func (c *probed) memberOn(i int) uint64 {
	c.t.Helper()
	st, err := c.status(c.alive()[0])
	mustDo(c.t, err)
	at := slices.IndexFunc(st.Nodes, func(n statusNode) bool { return n.Name == c.procs[i].name })
	for _, r := range c.descriptor().Replicas {
		if r.NodeId == st.Nodes[at].ID {
			return desc.MemberID(r)
		}
	}
	return 0
}

// awaitNewMember waits until the copy on a node has another member ID than former, and has caught up.
func (c *probed) awaitNewMember(i int, former uint64) {
	c.t.Helper()
	c.eventually(time.Minute, func() error {
		if got := c.memberOn(i); got == former || got == 0 {
			return fmt.Errorf("%s has member %d, want a new one instead of %d", c.procs[i].name, got, former)
		}
		return nil
	})
	c.awaitHealth(2)
}

func (c *probed) dataOf(i int) string { return filepath.Join(c.agents[i].store, "data") }

// awaitNoData waits until the databases of some nodes have deleted their logs.
func (c *probed) awaitNoData(nodes ...int) {
	c.t.Helper()
	for _, i := range nodes {
		c.eventually(15*time.Minute, func() error {
			if logs, _ := filepath.Glob(c.dataOf(i) + "/*.log"); len(logs) > 0 {
				<-time.After(time.Second)
				return fmt.Errorf("%s still has %s", c.procs[i].name, logs)
			}
			return nil
		})
	}
}

// loseDataOf stops some databases together, and restarts them without their data.
func (c *probed) loseDataOf(nodes ...int) {
	for _, i := range nodes {
		c.agents[i].kill()
	}
	for _, i := range nodes {
		c.loseData(c.agents[i])
	}
}

// dropGroup drops the group, and tells the ledger that its members may be deleted.
func (c *probed) dropGroup() {
	c.t.Helper()
	if c.mode == desc.ModeSelfElecting {
		mustDo(c.t, c.ledger().EndCluster(0, desc.RaftCluster(c.descriptor())))
	}
	c.awaitOutput("exit 0", "shard-group drop orders --yes-delete-all-of orders --force")
	c.acked = nil
}

// recoverFrom gives up all nodes but one with cairn recover.
func (c *probed) recoverFrom(survivor *proc) {
	c.t.Helper()
	c.applyRecovery(survivor)
	survivor.start()
}

// applyRecovery is like recoverFrom, but leaves the survivor's node stopped.
func (c *probed) applyRecovery(survivor *proc) {
	c.t.Helper()
	var lost []string
	for _, p := range c.procs {
		if p != survivor {
			p.kill()
			lost = append(lost, p.name)
		}
	}
	plan := filepath.Join(c.t.TempDir(), "plan")
	c.awaitOutput("(?s)orders/0.*exit 0", "recover plan "+plan+" --lost "+strings.Join(lost, ","))
	survivor.kill()
	_, err := run(time.Minute, "recover", "apply", plan, "--store", survivor.store)
	mustDo(c.t, err)
}

func TestSelfElectingCopyThatIsLostGetsNewID(t *testing.T) {
	c := startSelfElecting(t, 3, 3)
	for _, i := range []int{1, 0, 0} { // a follower, the leader, and a member that has just joined
		former := c.memberOn(i)
		c.loseDataOf(i)
		c.awaitNewMember(i, former)
		c.wantService("after the loss")
	}
	c.wantOutput("db2 +copy-lost", "events --kind copy-lost")

	c.moveTo(c.copies...)
	former := c.memberOn(2)
	c.must("shard rebuild orders/0 --node db3 --wait")
	if got := c.memberOn(2); got == former {
		t.Errorf("after the rebuild, db3 still has member %d", got)
	}
	c.wantOutput("db3 +orders/set-aside-0-", "shard kept ls")
	c.agents[1].kill() // the new member must vote when --wait has returned
	c.wantService("after the rebuild")
	c.awaitOutput("(?s)would wait until.*exit 1", "shard rebuild orders/0 --node db3 --dry-run")
}

func TestSelfElectingCopyWithDamagedLogIsSetAside(t *testing.T) {
	c := startSelfElecting(t, 3, 3)
	mustDo(t, c.kv.Put(t.Context(), "intact", nil))
	for range 3 {
		c.wantService("before the damage")
	}
	former, path := c.memberOn(1), c.dataOf(1)+"/0.log"
	c.agents[1].kill()
	log, err := os.ReadFile(path)
	mustDo(t, err)
	mustDo(t, os.WriteFile(path, bytes.Replace(log, []byte("intact"), []byte("broken"), 1), 0o600))
	c.agents[1].start()
	c.awaitNewMember(1, former)
	c.wantOutput("db2 +orders/set-aside-0-", "shard kept ls")
	c.wantService("after the damage")
}

// rollBackSecondMember lets only db1 and db2 acknowledge a write. It then kills their databases, and restarts that of
// db2 on older data, beside that of db3.
func (c *probed) rollBackSecondMember() {
	restore := c.snapshot(c.dataOf(1))
	c.agents[2].kill()
	c.wantService("after the snapshot")
	<-time.After(stampTime)
	c.agents[0].kill()
	c.agents[1].kill()
	restore()
	c.agents[2].start()
	<-time.After(stampTime) // until db3 asks for votes
	c.agents[1].start()
}

func TestSelfElectingMemberWithOlderDiskCompletesNoMajority(t *testing.T) {
	c := startSelfElecting(t, 3, 3)
	former := c.memberOn(1)
	c.rollBackSecondMember()
	c.wantWrites("no running member has the last write", false)
	c.awaitOutput("db2 .*older than what the copy has acknowledged", "events --kind copy-lost")
	c.awaitOutput("orders/0 on db2: the data is older .*\n.*cairn shard recover orders/0 --dry-run", "status")

	c.procs[1].kill()
	c.agents[1].kill()
	c.agents[1].start()
	<-time.After(shard.StartPatience)
	c.wantWrites("after a restart without the node", false)

	c.procs[1].start()
	c.agents[0].start()
	c.wantService("the last write is back")
	c.awaitNewMember(1, former)
	c.wantOutput("db2 +orders/set-aside-0-", "shard kept ls")
	c.agents[0].kill()
	c.wantService("with the new member")
}

// The nodes restart too, so only their stores have the stamps.
func TestSelfElectingShardWithOnlyOlderDisksWaitsForRecovery(t *testing.T) {
	c := startSelfElecting(t, 3, 3)
	var restores []func()
	for i := range c.agents {
		restores = append(restores, c.snapshot(c.dataOf(i)))
	}
	kept := slices.Clone(c.acked)
	c.wantService("after the snapshots")
	<-time.After(stampTime)
	for i, restore := range restores {
		c.procs[i].kill()
		c.agents[i].kill()
		restore()
	}
	c.endFaults()
	c.wantWrites("no member has the last write", false)
	c.awaitOutput("exit 0", recoverShard)
	c.acked = kept
	c.wantService("after the recovery")
	c.wantOutput("possible-loss +orders/0", "events --kind possible-loss")
	c.awaitHealth(2)
	c.wantOutput(`(?s)(orders/set-aside-0-.*){2}`, "shard kept ls")
}

func TestSelfElectingLossOfPowerIsNoRollback(t *testing.T) {
	c := startSelfElecting(t, 3, 3)
	for round := range 12 {
		for range 10 + round {
			c.put(time.Second)
			<-time.After(130 * time.Millisecond)
		}
		for _, p := range c.procs[round%3:] {
			c.machines[p].LosePower()
		}
		<-time.After(time.Second)
		c.endFaults()
		c.wantService("after a loss of power")
	}
	c.awaitHealth(2)
	if err := c.output("orders/0", "events --kind copy-lost"); err == nil {
		t.Errorf("a member counts as lost:\n%s", c.cairn("events", "--kind", "copy-lost"))
	}
}

// The database of db3 answers, but its member cannot write its log.
func TestSelfElectingCopyThatIsDownIsReplaced(t *testing.T) {
	c := startSelfElecting(t, 4, 3)
	c.must("policy set replace_after=20s")
	path := c.dataOf(2) + "/0.log"
	mustDo(t, os.Rename(path, path+".away"))
	c.wantService("while a member is down")
	c.awaitOutput("(?s)db3.*no such file.*exit [^0]", "status --check")
	mustDo(t, os.Rename(path+".away", path))
	former := c.memberOn(2)
	c.awaitHealth(2) // Cairn repeats Start
	if got := c.memberOn(2); got != former {
		t.Fatalf("a short failure has replaced member %d by %d", former, got)
	}

	mustDo(t, os.Rename(path, path+".away"))
	mustDo(t, os.Mkdir(path, 0o700))
	c.wantService("while a member stays down")
	c.awaitCopies("db1", "db2", "db4")
	c.awaitNoData(2)
	c.awaitHealth(2)
}

func TestSelfElectingMajorityWithLateVolumesNeedsNoOperator(t *testing.T) {
	c := startSelfElecting(t, 4, 3)
	c.must("policy set replace_after=10s")
	for _, late := range [][]int{{1, 2}, {0, 1}, {0, 1, 2}} {
		for _, i := range late {
			c.agents[i].kill()
			mustDo(t, os.Rename(c.dataOf(i), c.dataOf(i)+".late"))
		}
		for _, i := range late {
			c.agents[i].start()
		}
		c.wantWrites(fmt.Sprint("without the volumes ", late), false)
		c.wantOutput("(?s)orders.*exit [^0]", "status --check")
		for _, i := range late {
			c.agents[i].kill()
			mustDo(t, os.RemoveAll(c.dataOf(i)))
			mustDo(t, os.Rename(c.dataOf(i)+".late", c.dataOf(i)))
			c.agents[i].start()
		}
		c.wantService(fmt.Sprint("with the volumes ", late))
		c.awaitHealth(2)
		c.moveTo(c.copies...)
	}
}

// No event of Cairn's own Raft follows the loss, so only the copies themselves can correct the status.
func TestSelfElectingIdleShardThatLosesItsMajorityIsReported(t *testing.T) {
	c := startSelfElecting(t, 3, 3)
	c.moveTo(c.copies...)
	<-time.After(time.Minute) // until nothing polls the shard
	for i := range 2 {
		c.agents[i].kill()
		mustDo(t, os.RemoveAll(c.dataOf(i)))
		c.agents[i].start()
	}
	c.awaitOutput("(?s)orders: PROMISE NOT KEPT.*1 of 3 copies working.*exit [^0]", "status --check")
	c.wantOutput("orders/0 on db2: the member has lost its log.*\n.*cairn shard recover orders/0 --dry-run", "status")
}

// The machine of db3 is down during the recovery, and returns with a write that the survivor lacks.
func TestSelfElectingShardRecoversAndKeepsDataOfFormerMember(t *testing.T) {
	c := startSelfElecting(t, 3, 3)
	c.wantOutput("(?s)has a leader.*exit 1", recoverShard)
	<-time.After(time.Second) // until db2 has all writes
	c.agents[1].kill()
	mustDo(t, c.kv.Put(t.Context(), "forgotten", nil))
	c.procs[2].kill()
	c.agents[2].kill()
	c.loseDataOf(0)
	c.agents[1].start()
	c.wantWrites("without a majority", false)
	c.awaitOutput(`(?s)db2 .*the copy on db3 has not answered.*exit 0`, "shard recover orders/0 --dry-run")
	c.wantWrites("after a dry run", false)
	c.must(recoverShard)
	c.wantService("after the recovery")
	c.wantOutput("possible-loss +orders/0", "events --kind possible-loss")

	c.endFaults()
	c.awaitOutput("db3 +orders/set-aside-0-", "shard kept ls")
	c.awaitHealth(2)
	c.moveTo(c.procs[2], c.procs[0], c.procs[1])
	c.wantService("led by the former member")
	if _, found, err := c.kv.Get(t.Context(), "forgotten"); found || err != nil {
		t.Errorf("got a write of the former cluster: %t, error %v", found, err)
	}
}

// The databases of the lost nodes keep running, and elect a leader of the former cluster.
func TestSelfElectingGroupSurvivesRecoveryOfCluster(t *testing.T) {
	c := startSelfElecting(t, 3, 3)
	c.moveTo(c.procs[1], c.procs[0], c.procs[2])
	c.wantService("before the loss")
	c.recoverFrom(c.procs[0])
	c.awaitOutput(`orders/0 +led +db1`, "shard ls orders")
	c.copies = c.copies[:1]
	c.connect() // a client that only knows the former leader has no reason to leave it
	c.wantService("after the recovery")

	for i := 1; i < len(c.procs); i++ { // the machines return as new nodes, with the data of their databases
		p := c.procs[i]
		c.agents[i].kill()
		mustDo(t, os.RemoveAll(p.store))
		mustDo(t, os.Remove(agent.LeasePath(filepath.Join(c.sockets, p.name))))
		p.args = append(p.args, "--replace-lost")
	}
	c.endFaults()
	c.awaitOutput(`(?s)(orders/set-aside-0-.*){2}`, "shard kept ls")
	c.awaitHealth(2)
	c.agents[0].kill()
	c.wantService("without the survivor")
}

// The survivor's machine restarts without the volume of its database, after the plan has chosen that data.
func TestSelfElectingSurvivorWaitsForItsVolume(t *testing.T) {
	c := startSelfElecting(t, 3, 3)
	c.applyRecovery(c.procs[0])
	c.agents[0].kill()
	mustDo(t, os.Rename(c.dataOf(0), c.dataOf(0)+".late"))
	c.agents[0].start()
	c.procs[0].start()
	c.awaitOutput("the database has no log of it", "shard show orders/0")

	c.agents[0].kill()
	mustDo(t, os.RemoveAll(c.dataOf(0)))
	mustDo(t, os.Rename(c.dataOf(0)+".late", c.dataOf(0)))
	c.agents[0].start()
	c.awaitOutput(`orders/0 +led +db1`, "shard ls orders")
	c.copies = c.copies[:1]
	c.connect()
	c.wantService("with the volume")
}

func TestSelfElectingShardWithoutAnyDataRestartsEmpty(t *testing.T) {
	c := startSelfElecting(t, 3, 3)
	c.loseDataOf(0, 1, 2)
	c.awaitOutput("(?s)ALL DATA LOST.*exit 0", recoverShard)
	c.acked = nil
	c.wantService("after the recovery")
	c.awaitHealth(2)
}

func TestSelfElectingMembersFollowNewAddresses(t *testing.T) {
	c := startSelfElecting(t, 3, 3)
	ports := []int{databasePort, databasePort, databasePort}
	changePorts := func(nodes ...int) {
		for _, i := range nodes {
			c.procs[i].kill()
			c.agents[i].kill()
		}
		for _, i := range nodes {
			for _, p := range []*proc{c.agents[i], c.procs[i]} {
				line := strings.Join(p.args, " ")
				line = strings.Replace(line, fmt.Sprint(":", ports[i]), fmt.Sprint(":", ports[i]+1), 1)
				p.args = strings.Fields(line)
				p.start()
			}
			ports[i]++
		}
	}
	members := []uint64{c.memberOn(0), c.memberOn(1), c.memberOn(2)}
	for _, nodes := range [][]int{{2}, {0}, {0, 1, 2}} {
		changePorts(nodes...)
		c.wantService(fmt.Sprint("with new addresses of ", nodes))
		c.awaitHealth(2)
	}
	if got := []uint64{c.memberOn(0), c.memberOn(1), c.memberOn(2)}; !slices.Equal(got, members) {
		t.Errorf("got the members %v, want still %v", got, members)
	}
}

// A Start that has failed, or was cancelled, may still create its member. The node of that member learns of the end of
// the move long before the distant voters commit the removal.
func TestSelfElectingMemberThatMayHaveStartedIsDeletedAfterItsRemoval(t *testing.T) {
	c := startSelfElecting(t, 4, 3)
	for _, p := range c.procs[1:3] {
		c.machines[c.procs[0]].LinkTo(c.machines[p]).Delay = 100 * time.Millisecond
	}
	obstacle := c.dataOf(3) + "/0.log.new"
	mustDo(t, os.Mkdir(obstacle, 0o700))
	c.must("policy set orders constraints=-zone=z3")
	c.awaitOutput("is a directory", "shard show orders/0")
	c.must("policy set orders constraints=-zone=z4")
	c.awaitCopies("db1", "db2", "db3")
	c.awaitHealth(2)

	mustDo(t, os.Remove(obstacle))
	c.must("policy set orders constraints=-zone=z3")
	c.awaitCopies("db1", "db2", "db4")
	c.awaitHealth(2)
}

// A copy moves from db3 to db4, and their zone fails while both vote. The slow links prolong that moment. Each
// acknowledged write is also on db1 or db2, so the recovery loses none.
func TestSelfElectingShardRecoversFromLossOfZoneDuringMove(t *testing.T) {
	c := startSelfElecting(t, 3, 3)
	c.must("policy set balance=off")
	c.addMachine("z3")
	c.awaitOutput(`(?s)(active.*){4}`, "node ls")
	for _, p := range c.procs[1:] {
		c.machines[c.procs[0]].LinkTo(c.machines[p]).Delay = 100 * time.Millisecond
	}
	ackedBefore := len(c.acked)
	writing, stop := context.WithCancel(t.Context())
	var client sync.WaitGroup
	client.Go(func() {
		for ; writing.Err() == nil; <-time.After(time.Millisecond) {
			c.put(time.Second)
		}
	})
	c.must("shard move orders/0 --to db1,db2,db4")
	for end := time.Now().Add(time.Minute); !desc.Joint(c.descriptor()); <-time.After(10 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("the swap has not started: %s", desc.Format(c.descriptor()))
		}
	}
	for _, p := range slices.Concat(c.procs[2:], c.agents[2:]) {
		p.kill()
	}
	stop()
	client.Wait()
	if len(c.acked) == ackedBefore {
		t.Fatal("no write was acknowledged during the move")
	}
	c.wantWrites("with two of four voters", false)
	c.wantOutput("cairn shard recover orders/0", "shard show orders/0")
	c.must(recoverShard)
	c.wantService("after the recovery")
}

func TestSelfElectingShardWithOneCopyMovesUnderLoad(t *testing.T) {
	c := startSelfElecting(t, 3, 1)
	load := c.databaseTraffic("orders", 2)
	for _, i := range []int{1, 2, 0} {
		c.moveTo(c.procs[i])
		c.awaitNoData((i + 2) % 3)
	}
	load.end()
}

func TestSelfElectingShardShrinksAndGrowsUnderLoad(t *testing.T) {
	c := startSelfElecting(t, 5, 5)
	load := c.databaseTraffic("orders", 2)
	c.must("policy set orders replicas=3 constraints=-zone=z1,-zone=z2")
	c.awaitNoData(0, 1)
	c.awaitHealth(2)
	load.end()
	c.agents[2].kill() // two of five members would be no majority
	c.wantService("with two of three members")

	c.agents[2].start()
	c.must("policy set orders replicas=5 constraints=default")
	c.awaitHealth(4)
	c.agents[3].kill()
	c.agents[4].kill()
	c.wantService("with three of five members")
}

// The snapshot is older than a move and a new member ID.
func TestSelfElectingGroupIsRediscovered(t *testing.T) {
	c := startSelfElecting(t, 4, 3)
	saved := c.saveCluster()
	c.moveTo(c.procs[1:]...)
	former := c.memberOn(2)
	c.loseDataOf(2)
	c.awaitNewMember(2, former)
	c.wantService("before the loss")

	c.loseStores(saved, c.procs[0])
	c.wantWrites("without Cairn", true)
	c.startAgain(c.procs...)
	c.awaitOutput("exit 0", "shard-group rediscover orders --wait")
	c.wantService("after the rediscovery")
	c.awaitHealth(2)
	c.moveTo(c.procs[:3]...)
	c.awaitNoData(3)
	c.agents[1].kill()
	c.wantService("after a move")
}

// db3 misses the drop, and the next group of that name.
func TestSelfElectingGroupIsDroppedAndCreatedAgain(t *testing.T) {
	c := startSelfElecting(t, 4, 3)
	c.procs[2].kill()
	c.dropGroup()
	c.awaitNoData(0, 1)
	c.awaitOutput("exit 0", "shard-group create orders --shards 1 constraints=-zone=z3")
	c.connect()
	c.awaitOutput(`orders/0 +led`, "shard ls orders")
	c.procs[2].start()
	c.must("policy set orders constraints=default")
	c.moveTo(c.procs[2], c.procs[0], c.procs[1])
	result, err := c.kv.Do(t.Context(), 0, &kvpb.Txn{ReadTo: []byte{0xff}})
	if err != nil || len(result.Items) > 0 {
		t.Errorf("got the items %v and the error %v, want an empty shard", result.GetItems(), err)
	}
	c.wantService("in the new group")
	c.awaitHealth(2)
	c.dropGroup()
	c.awaitNoData(0, 1, 2, 3)
}

func TestSelfElectingGroupTakesRolloutsUnderLoad(t *testing.T) {
	c := startSelfElecting(t, 3, 3)
	load := c.databaseTraffic("orders", 2)
	c.setConfig("orders", "comit_delay: 1ms")
	c.roll(`refused v1: json: unknown field "comit_delay"; rolled back`, "config rollout orders"+quick)
	c.setConfig("orders", "commit_delay: 1ms")
	c.roll(`3 of 3 nodes changed`, "config rollout orders"+quick)
	c.roll(`3 of 3 nodes changed`, "restart --all"+quick)
	c.awaitOutput(`(?s)(v2 +in force.*){3}exit 0`, "config status orders")
	load.end()
}
