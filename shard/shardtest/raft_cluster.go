package shardtest

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/shard"
)

// This file has the nodes and the members that the checks of shard.Raft use, and the ways to call them and to wait for
// them. A loaded machine can cause an election at any time. So a call that must succeed is repeated, as Cairn does, and
// no check relies on which member leads.

// cluster is the Raft cluster of one shard. Its methods fail the test on errors.
type cluster struct {
	*raftNodes
	shard   shard.ID
	id      uint64
	members []*member // those that Cairn lists, and passes as peers

	// firstMember and nextMember bound the IDs that the cluster has used: firstMember <= ID < nextMember.
	firstMember, nextMember uint64
	leaders                 map[uint64]uint64 // by term, as any member has reported them
	// awaitsNotify makes the checks read a status only after Start or Notify, as Cairn does for an idle shard.
	awaitsNotify bool
}

// raftNodes are the four nodes that the clusters of one check share.
type raftNodes struct {
	testing.TB
	open       func(string, net.Listener) (RaftDatabase, error)
	a, b, c, d *raftNode
}

type raftNode struct {
	db                  RaftDatabase // nil while the node is stopped
	name, dir, endpoint string
	listener            net.Listener
}

type member struct {
	shard.Identity
	node   *raftNode
	mode   shard.StartMode
	voters []shard.Peer
	stamp  shard.Stamp // the latest that AdvanceStamps has returned
	// started reports that the node has the member.
	started  bool
	notified chan struct{}    // capacity 1: the database has called the Notify of the latest Start
	known    shard.RaftStatus // as it was read last
}

// request is a call of the database.
type request struct {
	name string
	send func(context.Context, RaftDatabase) error
}

func newCluster(t testing.TB, open func(string, net.Listener) (RaftDatabase, error)) *cluster {
	nodes := &raftNodes{TB: t, open: open}
	nodes.a, nodes.b, nodes.c, nodes.d = nodes.add("a"), nodes.add("b"), nodes.add("c"), nodes.add("d")
	return nodes.newCluster(testShard, 7 /* id */, 1 /* firstMember */)
}

func (ns *raftNodes) newCluster(s shard.ID, id, firstMember uint64) *cluster {
	return &cluster{
		raftNodes:   ns,
		shard:       s,
		id:          id,
		firstMember: firstMember,
		nextMember:  firstMember,
		leaders:     map[uint64]uint64{},
	}
}

func (ns *raftNodes) add(name string) *raftNode {
	n := &raftNode{name: name, dir: ns.TempDir(), endpoint: freeport.Address(ns)}
	ns.Cleanup(func() { ns.stop(n) })
	ns.restart(n)
	return n
}

func (ns *raftNodes) must(action string, n *raftNode, err error) {
	ns.Helper()
	if err != nil {
		ns.Fatalf("%s on node %s: %v", action, n.name, err)
	}
}

func (ns *raftNodes) stop(nodes ...*raftNode) {
	ns.Helper()
	for _, n := range nodes {
		if db := n.db; db != nil {
			n.db = nil
			err := db.Close()
			_ = n.listener.Close() // the database may have closed it
			ns.must("Close", n, err)
		}
	}
}

// restart stops all the nodes, and then opens them. It does not call Start.
func (ns *raftNodes) restart(nodes ...*raftNode) {
	ns.Helper()
	ns.stop(nodes...)
	for _, n := range nodes {
		l, err := net.Listen("tcp", n.endpoint)
		ns.must("listen", n, err)
		db, err := ns.open(n.dir, l)
		if err != nil {
			_ = l.Close() // the error of open is the one to report
		}
		ns.must("open", n, err)
		n.db, n.listener = db, l
	}
}

// crash stops a node, and discards what it writes while it closes. No other member may run, because the node could
// otherwise forget a vote.
func (ns *raftNodes) crash(n *raftNode) {
	ns.Helper()
	ctx, cancel := context.WithTimeout(ns.Context(), raftPatience)
	defer cancel()
	files, err := readStableImage(ctx, n.dir)
	ns.must("read the directory", n, err)
	ns.stop(n)
	ns.must("restore the directory", n, files.restore(n.dir))
}

// fail ends the check. Its message has the status of each member, as it was read last.
func (c *cluster) fail(broken rule, format string, args ...any) {
	c.Helper()
	var members strings.Builder
	for _, m := range c.members {
		fmt.Fprintf(&members, "\n  %v: %s", m, m.describe())
	}
	c.Fatalf("%s\n%s\nmembers of cluster %d:%s", fmt.Sprintf(format, args...), broken, c.id, &members)
}

// await repeats try until it returns nil. Its error says what is missing.
func (c *cluster) await(broken rule, try func() error) {
	c.Helper()
	deadline := time.Now().Add(raftPatience)
	for err := try(); err != nil; err = try() {
		if time.Now().Before(deadline) {
			<-time.After(pollInterval)
			continue
		}
		c.mustHaveNotified()
		if errors.Is(err, errNoLeader) && broken != ruleServe {
			broken = ruleServe + "\n" + broken
		}
		c.fail(broken, "after %v: %v", raftPatience, err)
	}
}

// watch repeats done until it returns true, or until quietWait has passed.
func watch(done func() bool) {
	for deadline := time.Now().Add(quietWait); !done() && time.Now().Before(deadline); {
		<-time.After(pollInterval)
	}
}

// call sends a request once, and cancels it after the timeout.
func (c *cluster) call(n *raftNode, r request, timeout time.Duration) error {
	c.Helper()
	ctx, cancel := context.WithTimeout(c.Context(), timeout)
	defer cancel() // a member must outlive the call
	db, result := n.db, make(chan error, 1)
	go func() { result <- r.send(ctx, db) }()
	select {
	case err := <-result:
		if err != nil {
			return fmt.Errorf("%s on node %s: %w", r.name, n.name, err)
		}
	case <-time.After(timeout + raftPatience):
		c.fail(ruleContext, "%s on node %s still runs %v after its context has ended", r.name, n.name, raftPatience)
	}
	return nil
}

// on repeats a request on a node until it succeeds.
func (c *cluster) on(n *raftNode, r request, broken rule) {
	c.Helper()
	c.await(broken, func() error { return c.call(n, r, raftCallTimeout) })
}

// onLeader repeats a request until it succeeds on the member that leads at that time. It returns that member.
func (c *cluster) onLeader(r request, broken rule) (leader *member) {
	c.Helper()
	c.await(broken, func() (err error) {
		if leader, err = c.findLeader(); err != nil {
			return err
		}
		return c.call(leader.node, r, raftCallTimeout)
	})
	return leader
}

// mustRefuse fails the test if a request succeeds. The first attempts are short, so that a leader that has lost its
// quorum gets a repeated call before it steps down.
func (c *cluster) mustRefuse(n *raftNode, r request, when string, broken rule) {
	c.Helper()
	for timeout := pollInterval; timeout <= refusalWait; timeout *= 2 {
		if c.call(n, r, timeout) == nil {
			c.fail(broken, "%s succeeded on node %s %s", r.name, n.name, when)
		}
	}
}

// list returns the answer of a node to Status.
func (c *cluster) list(n *raftNode, ids ...shard.ID) (all []shard.RaftStatus) {
	c.Helper()
	send := func(ctx context.Context, db RaftDatabase) (err error) {
		all, err = db.Status(ctx, ids...)
		return err
	}
	c.on(n, request{"Status", send}, ruleStatus)
	return all
}

// read reads the status of a member, and checks what must hold at all times.
func (c *cluster) read(m *member) shard.RaftStatus {
	c.Helper()
	all := c.list(m.node, c.shard)
	if len(all) != 1 || all[0].Identity != m.Identity {
		c.fail(ruleStatus, "Status on node %s: got %+v, want only %+v", m.node.name, identities(all), m.Identity)
	}
	st := all[0]
	m.known = st
	switch earlier := c.leaders[st.Term]; {
	case st.Term > maxTerm:
		c.fail(ruleTerm, "%v reports the term %d", m, st.Term)
	case st.Leader == 0:
	case st.Leader < c.firstMember || st.Leader >= c.nextMember:
		c.fail(ruleIdentity, "%v follows member %d, which belongs to another cluster", m, st.Leader)
	case earlier != 0 && earlier != st.Leader:
		c.fail(ruleTerm, "%v reports the leader %d for term %d, but member %d was reported as its leader",
			m, st.Leader, st.Term, earlier)
	default:
		c.leaders[st.Term] = st.Leader
	}
	return st
}

// status returns the status of a member, as far as Cairn would know it.
func (c *cluster) status(m *member) shard.RaftStatus {
	c.Helper()
	select {
	case <-m.notified:
	default:
		if c.awaitsNotify {
			return m.known
		}
	}
	return c.read(m)
}

// mustHaveNotified fails the test if a wait has timed out because the check has not learned of a change.
func (c *cluster) mustHaveNotified() {
	c.Helper()
	if !c.awaitsNotify {
		return
	}
	c.awaitsNotify = false
	for _, m := range c.running() {
		known := m.known
		if st := c.read(m); describeRoles(st) != describeRoles(known) {
			c.fail(ruleNotify, "%v has not called Notify since its status was: %s", m, describeRoles(known))
		}
	}
}

// running returns the members that were started, and whose nodes run.
func (c *cluster) running() []*member {
	return slices.DeleteFunc(slices.Clone(c.members), func(m *member) bool { return !m.runs() })
}

func (m *member) runs() bool { return m.started && m.node.db != nil }

func (m *member) peer() shard.Peer { return shard.Peer{Member: m.Member, Endpoint: m.node.endpoint} }

// String implements fmt.Stringer.
func (m *member) String() string { return fmt.Sprintf("member %d on node %s", m.Member, m.node.name) }

func (m *member) describe() string {
	switch {
	case !m.started:
		return "not started"
	case !m.runs():
		return "stopped"
	}
	text := fmt.Sprintf("last index %d, %s", m.known.LastIndex, describeRoles(m.known))
	if len(m.known.Conditions) > 0 {
		text += fmt.Sprintf(", conditions %+v", m.known.Conditions)
	}
	return text
}

// describeRoles returns the parts of a status whose changes need a call of Notify.
func describeRoles(st shard.RaftStatus) string {
	var members []string
	for _, p := range st.Members {
		text := fmt.Sprint(", learner ", p.Member)
		if p.Voter {
			text = fmt.Sprint(", voter ", p.Member)
		}
		if !p.CaughtUp && p.Member != st.Member {
			text += " (behind)"
		}
		members = append(members, text)
	}
	slices.Sort(members)
	return fmt.Sprintf("term %d, leader %d%s", st.Term, st.Leader, strings.Join(members, ""))
}

func identities(all []shard.RaftStatus) (ids []shard.Identity) {
	for _, st := range all {
		ids = append(ids, st.Identity)
	}
	return ids
}
