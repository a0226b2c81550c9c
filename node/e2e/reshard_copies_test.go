package e2e

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

// auditedStorage is the sample database with checks of what a node promises to a shard.Splitter.
type auditedStorage struct {
	*shardkv.DB
	t        *testing.T
	recopied atomic.Int64                          // copies that Follow has created, except of the first shard
	afterCut atomic.Pointer[func(shard.Cut) error] // replaces the result of a successful Cut
	latest   sync.Map                              // shard.Copy by ID

	unreadable atomic.Bool // Status fails
}

func (s *auditedStorage) Status(ctx context.Context, ids ...shard.ID) ([]shard.Status, error) {
	if s.unreadable.Load() {
		return nil, errors.New("input/output error")
	}
	return s.DB.Status(ctx, ids...)
}

func (s *auditedStorage) copies() map[shard.ID]shard.Status {
	all, err := s.DB.Status(context.Background())
	if err != nil {
		s.t.Error(err)
	}
	out := map[shard.ID]shard.Status{}
	for _, st := range all {
		if !st.Held.Missing {
			out[st.ID] = st
		}
	}
	return out
}

// audit checks that a copy shares neither keys nor its slot with another one.
func (s *auditedStorage) audit(c shard.Copy) {
	s.latest.Store(c.ID, c)
	for id, st := range s.copies() {
		if id == c.ID {
			continue
		}
		if c.Keys.Partition != shard.Modulo && st.Span.Overlaps(c.Keys.Span) {
			s.t.Errorf("shard %d gets a call while the copy of shard %d overlaps it", c.ID, id)
		}
		if other, ok := s.latest.Load(id); ok && other.(shard.Copy).Server.Slot == c.Server.Slot {
			s.t.Errorf("shards %d and %d share slot %d", c.ID, id, c.Server.Slot)
		}
	}
}

func (s *auditedStorage) Lead(ctx context.Context, c shard.Copy) error {
	s.audit(c)
	return s.DB.Lead(ctx, c)
}

func (s *auditedStorage) Follow(ctx context.Context, c shard.Copy) error {
	s.audit(c)
	if _, ok := s.copies()[c.ID]; !ok && c.ID != 0 {
		s.recopied.Add(1)
	}
	return s.DB.Follow(ctx, c)
}

func (s *auditedStorage) Drop(ctx context.Context, id shard.ID) error {
	s.latest.Delete(id)
	return s.DB.Drop(ctx, id)
}

func (s *auditedStorage) Cut(ctx context.Context, c shard.Cut) error {
	for _, p := range c.From {
		if st, ok := s.copies()[p.ID]; ok && (!st.Held.Whole || st.Held.Position != p.Position) {
			s.t.Errorf("shard %d is cut at %v, but holds %+v", p.ID, p.Position, st.Held)
		}
		s.latest.Delete(p.ID)
	}
	err := s.DB.Cut(ctx, c)
	if after := s.afterCut.Swap(nil); after != nil && err == nil {
		return (*after)(c)
	}
	return err
}

// startLedByFirst starts a group with one shard on db1, db2 and db3, which db1 leads.
func startLedByFirst(t *testing.T, nodes int) *resharded {
	c := startPartitioned(t, nodes, "--partition key")
	c.awaitOutput("exit 0", "shard move orders/0 --to db1,db2,db3 --leader db1 --wait")
	c.wantAllKeys()
	return c
}

// awaitCopies waits until a storage has whole copies of exactly the given shards.
func (c *resharded) awaitCopies(node int, want ...shard.ID) {
	c.t.Helper()
	c.eventually(2*time.Minute, func() error {
		all := c.storages[node].copies()
		for id, st := range all {
			if !st.Held.Whole || st.Held.Position == (shard.Position{}) {
				return fmt.Errorf("db%d: the copy of shard %d is incomplete", node+1, id)
			}
		}
		if got := slices.Sorted(maps.Keys(all)); !slices.Equal(got, want) {
			return fmt.Errorf("db%d: got copies of the shards %v, want %v", node+1, got, want)
		}
		return nil
	})
}

// wantThirdServes checks that the copies of db3 form majorities without db1, and how many of them came over the
// network.
func (c *resharded) wantThirdServes(recopied int) {
	c.t.Helper()
	c.killNode(0)
	c.wantAllKeys()
	if got := c.storages[2].recopied.Load(); got != int64(recopied) {
		c.t.Errorf("db3 has copied %d shards over the network, want %d", got, recopied)
	}
}

// killNode kills a node, and waits until the leases of its database have ended. The database keeps following.
func (c *resharded) killNode(node int) {
	c.procs[node].kill()
	<-time.After(leadership.MaxLoan)
	c.awaitOutput(c.procs[node].name+".*suspect", "node ls")
}

func TestCopiesRecoverFromHundredMissedSplits(t *testing.T) {
	c := startLedByFirst(t, 3)
	c.killNode(2)
	for i := range 100 {
		key := fmt.Sprintf("%c%d", 'a'+(12+i*7)%26, i)
		c.must("shard split " + c.shardOf(key) + " --wait --key " + key)
		mustDo(t, c.writeKey())
	}
	live := slices.Sorted(maps.Keys(c.storages[0].copies()))
	began := time.Now()
	c.procs[2].start()
	c.awaitCopies(2, live...)
	t.Logf("db3 has all %d shards after %s", len(live), time.Since(began))
	c.killNode(0)
	c.wantAllKeys()
}

// The node never applies the split, because the left range has removed it. The right shard still needs the data.
func TestCopiesAreCutAfterRemovalOfTheirReplica(t *testing.T) {
	c := startLedByFirst(t, 4)
	c.killNode(2)
	c.must("shard split orders/0 --key m --wait")
	c.awaitOutput("exit 0", "shard move orders/1 --to db1,db2,db4 --wait")
	c.procs[2].start()
	c.awaitCopies(2, 2)
	c.wantThirdServes(0)
}

// The ranges have quorums and settled descriptors, but the outdated copy may be the only data that is left.
func TestCopiesAreKeptUntilAnotherNodeHoldsTheirKeys(t *testing.T) {
	c := startLedByFirst(t, 3)
	c.killNode(2)
	_, err := c.storages[2].Fence(t.Context(), 0, 1000)
	mustDo(t, err)
	c.wantAllKeys()
	for id := range 3 {
		c.must(fmt.Sprintf("shard split orders/%d --wait", id))
	}
	c.storages[0].unreadable.Store(true)
	c.storages[1].unreadable.Store(true)
	c.procs[2].start()
	<-time.After(time.Minute)
	c.awaitCopies(2, 0)
	c.awaitOutput("keeps its copy of orders/0: no other node has confirmed", "shard show orders/3")
	c.killNode(0)
	c.storages[1].unreadable.Store(false)
	c.wantThirdServes(4)
}

func TestCopiesSurviveCrashesAroundCut(t *testing.T) {
	c := startLedByFirst(t, 3)
	crash := func() error {
		c.procs[2].kill()
		return errors.New("the node has crashed")
	}
	for i, step := range []struct {
		command string
		want    []shard.ID
	}{
		{"split orders/0", []shard.ID{1, 2}},
		{"merge orders/1", []shard.ID{3}},
		{"split orders/3", []shard.ID{4, 5}},
		{"merge orders/4", []shard.ID{6}},
	} {
		if i < 2 { // between the claims and Cut
			before := func(context.Context) error { return crash() }
			c.storages[2].fault.Store(&storageFault{method: "Cut", before: before})
		} else { // between Cut and the release of the sources
			c.storages[2].afterCut.Store(new(func(shard.Cut) error { return crash() }))
		}
		c.must("shard " + step.command + " --wait")
		c.procs[2].wait(time.Minute)
		c.wantAllKeys()
		c.storages[2].fault.Store(nil)
		c.procs[2].start()
		c.awaitCopies(2, step.want...)
		for _, id := range step.want {
			c.awaitOutput("exit 0", fmt.Sprintf("shard transfer orders/%d --to db3", id))
			c.awaitOutput("exit 0", fmt.Sprintf("shard transfer orders/%d --to db1", id))
		}
	}
	c.wantOutput(`^[^/]*$`, "events --kind copy-lost")
	c.wantThirdServes(0)
}

func TestCopiesAreReplacedIfCutHangs(t *testing.T) {
	c := startLedByFirst(t, 3)
	c.storages[2].fault.Store(&storageFault{method: "Cut", before: hangCall})
	wantWithin(t, "split", c.whileWriting(func() { c.must("shard split orders/0 --wait") }), cutPause)
	c.awaitOutput("local copy of orders/0 is cut or dropped", "shard show orders/1")
	c.awaitCopies(2, 1, 2)
	c.wantOutput("(?s)cannot cut the copy.*has failed to cut it", "events --all --shard orders/0")
	c.wantOutput(`^[^/]*$`, "events --kind copy-lost")
	c.wantThirdServes(2)
}

func TestCopiesAreCutEvenIfAllNodesAreSlow(t *testing.T) {
	c := startLedByFirst(t, 3)
	for _, s := range c.storages {
		s.fault.Store(&storageFault{method: "Cut", before: func(ctx context.Context) error {
			select {
			case <-time.After(15 * time.Second):
			case <-ctx.Done():
			}
			return ctx.Err()
		}})
	}
	c.must("shard split orders/0 --wait --timeout 40s")
	c.awaitCopies(2, 1, 2)
	c.wantThirdServes(0)
}

func TestCopiesAreCompletedIfCutFailsHalfWay(t *testing.T) {
	c := startLedByFirst(t, 3)
	c.storages[2].afterCut.Store(new(func(cut shard.Cut) error {
		return errors.Join(c.storages[2].Drop(t.Context(), cut.To[1].ID), errors.New("disk full"))
	}))
	c.must("shard split orders/0 --wait")
	c.awaitCopies(2, 1, 2)
	c.wantOutput("orders/2", "events --kind copy-lost")
	c.wantThirdServes(1)
}

// Only db1 can cut, so dropping the other copies would leave acknowledged writes on one disk. They are set aside.
func TestCopiesThatCannotBeCutAreSetAside(t *testing.T) {
	c := startLedByFirst(t, 3)
	for _, s := range c.storages[1:] {
		// Once one node has copied the new shards, the other one may drop its copy instead.
		s.fault.Store(&storageFault{method: "Cut Follow", before: refuseCall})
	}
	c.wantOutput("stopped waiting", "shard split orders/0 --wait --timeout 15s")
	c.wantOutput("cannot cut the copy: disk full", "shard show orders/1")
	c.awaitCopies(1, 0)
	c.awaitCopies(2, 0)
	c.awaitOutput(`(?s)(orders/set-aside-0-.*){2}`, "shard kept ls")
	for _, s := range c.storages[1:] {
		s.fault.Store(&storageFault{method: "Cut", before: refuseCall})
	}
	c.awaitCopies(2, 1, 2)
	c.awaitCopies(1, 1, 2)
	c.wantOutput(`db2 +orders/set-aside-0-`, "shard kept ls")
	c.wantOutput(`db3 +orders/set-aside-0-`, "shard kept ls")
	c.wantThirdServes(2)
}

// The leader dies after the commit. The only other copy at the closing position needs the lagging one for a majority.
func TestCopiesThatLagMakeRoomForMajority(t *testing.T) {
	c := startLedByFirst(t, 3)
	_, err := c.storages[2].Fence(t.Context(), 0, 1000)
	mustDo(t, err)
	c.wantAllKeys()
	for _, s := range c.storages[:2] {
		s.fault.Store(&storageFault{method: "Cut", before: refuseCall})
	}
	c.wantOutput("stopped waiting", "shard split orders/0 --wait --timeout 20s")
	c.awaitCopies(2, 0) // no node has cut its copy yet
	c.killNode(0)
	c.storages[1].fault.Store(nil)
	c.wantThirdServes(2)
}

func TestCopiesOfDroppedGroupEndBeforeItsSuccessor(t *testing.T) {
	c := startLedByFirst(t, 3)
	c.must("shard split orders/0 --wait")
	for _, flags := range []string{"--partition key", "--shards 1", "--partition hash --shards 1"} {
		c.killNode(2)
		c.must("shard-group drop orders --yes-delete-all-of orders --force")
		c.procs[2].start()
		c.awaitOutput("exit 0", "shard-group create orders --wait "+flags)
		c.awaitOutput("exit 0", "shard transfer orders/0 --to db3")
		for node := range c.storages {
			c.awaitCopies(node, 0)
		}
	}
}

// The database returns with a backup from before a split, while its node has the claims of the results.
func TestCopiesFromBeforeSplitAreReplaced(t *testing.T) {
	c := startLedByFirst(t, 3)
	s := c.storages[2]
	parent, _ := s.latest.Load(shard.ID(0))
	c.must("shard split orders/0 --wait")
	c.awaitCopies(2, 1, 2)
	c.eventually(time.Minute, func() error { // a result gets calls only after the node has released its source
		if _, ok := s.latest.Load(shard.ID(1)); !ok {
			return errors.New("db3: shard 1 has had no call")
		}
		return nil
	})
	c.procs[2].term() // the release is not synced, so a kill could undo it
	<-time.After(leadership.MaxLoan)
	ctx := t.Context()
	mustDo(t, errors.Join(s.Drop(ctx, 1), s.Drop(ctx, 2), s.DB.Follow(ctx, parent.(shard.Copy))))
	c.procs[2].start()
	c.awaitCopies(2, 1, 2)
	c.wantOutput("had old data of this shard", "events --all --shard orders/0")
	c.wantThirdServes(2)
}

func TestCopiesOfUnknownShardsAreNeverOverwritten(t *testing.T) {
	c := startLedByFirst(t, 4)
	c.awaitCopies(3)
	first, _ := c.storages[2].latest.Load(shard.ID(0))
	unknown := first.(shard.Copy)
	unknown.ID = 99
	c.killNode(3)
	mustDo(t, c.storages[3].DB.Follow(t.Context(), unknown))
	c.procs[3].start()
	c.awaitOutput("exit 0", "shard move orders/0 --to db1,db2,db4 --wait")
	c.awaitCopies(3, 0)
	c.wantOutput(`db4 +orders/set-aside-99-`, "shard kept ls")
}

func TestCopiesRecoverFromLossOfNodeStore(t *testing.T) {
	c := startDatabase(t, "orders", "orders", "orders")
	c.wantOutput("exit 0", "shard-group create orders --partition key --wait")
	c.shardKV("put", "greeting", "hello")
	c.wantOutput("exit 0", "shard split orders/0 --key m --wait")
	c.awaitOutput("exit 0", "shard transfer orders/1 --to db3")
	p := c.procs[2]
	p.term()
	c.awaitOutput("exit 0", "shard split orders/1 --key f --wait")
	mustDo(t, os.RemoveAll(filepath.Join(p.store, "cairn")))
	p.args = append(p.args, "--replace-lost")
	p.start()
	c.awaitOutput("exit 0", "shard transfer orders/2 --to db3") // this shard has not changed
	c.awaitOutput("exit 0", "shard transfer orders/4 --to db3")
	c.wantOutput("orders/1.*had old data of this shard", "events --kind copy-deleted")
	if got := c.shardKV("get", "greeting"); got != "hello" {
		t.Errorf("got %q, want hello", got)
	}
}

func TestCopiesAreRefusedByAgentThatCannotSplit(t *testing.T) {
	c := startLedByFirst(t, 3)
	addrs, socket := freeAddrs(t, 2), filepath.Join(shortDir(t), "old")
	serveOldAgent(t, socket, addrs[1])
	newProc(t, "old", addrs[0], "--name", "old", "--locality", "zone=d", "--join", strings.Join(c.endpoints(), ","),
		"--agent", "group=orders,socket="+socket+",endpoint="+addrs[1]).start()
	c.awaitOutput(`(?s)(active.*){4}`, "node ls")
	c.must("shard move orders/0 --to db1,db2,old")
	c.awaitOutput(`lacks the feature "split": upgrade`, "shard why orders/0")
	c.awaitLayout("orders", "db1 db2 db3")
	c.wantAllKeys()
}
