//go:build servers

package etcd_test

import (
	"context"
	"os"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/shard"
)

// Only the leader and one follower have the latest writes. That follower returns with an older disk, while the third
// member asks for votes.
//
//test:ci
func TestMemberWithOlderDiskCompletesNoMajority(t *testing.T) {
	t.Parallel()
	c, leader, followers := startWithKeys(t)
	restored, stale := followers[0], followers[1]
	former := restored.member
	c.killAgent(stale)
	c.killAgent(restored)
	c.run("cp", "-a", restored.Path("etcd/0"), restored.Path("backup"))
	c.startAgent(restored)
	stop, before := c.write(), len(c.keys())
	c.Await("later writes", func() error { return unless(len(c.keys()) > before+150, "too few writes") }) // 3 s or more
	stop()

	c.killAgent(leader)
	c.killAgent(restored)
	restored.MayLoseCopy()
	c.Must(os.RemoveAll(restored.Path("etcd/0")))
	c.Must(os.Rename(restored.Path("backup"), restored.Path("etcd/0")))
	c.startAgent(stale)
	c.startAgent(restored)
	c.Await("Cairn reports the older disk", func() error {
		err := c.etcd(stale.endpoint, func(ctx context.Context, etcd *clientv3.Client) error {
			_, err := etcd.Get(ctx, "key")
			return err
		})
		if err == nil {
			c.checkKeys(stale.endpoint, c.keys())
			t.Fatal("the members without the latest writes have elected a leader")
		}
		events := c.Cairn("events", "--kind", "copy-lost")
		return unless(strings.Contains(events, "older than what the copy has acknowledged"), "got %s", events)
	})
	c.AwaitOutput("status", "older than what the copy has acknowledged")

	c.startAgent(leader)
	c.checkAll("the shard has three members again")
	if restored.member == former {
		t.Errorf("member %x has kept its ID", former)
	}
	c.AwaitOutput("shard kept ls", restored.Name)
}

func TestRolledBackMemberContinuesIfItsDataReturns(t *testing.T) {
	t.Parallel()
	h := newHarness(t)
	s := h.bootstrap(1)[0]
	data := s.dir + "/0/data/member"
	s.awaitStamp()
	h.Must(s.Close(h.ctx))
	h.run("cp", "-a", data, s.dir+"/older")
	s = s.restart()
	s.startWith(0)
	keys := h.putKeys(s, "later", 1)
	stamp := s.awaitStamp()
	h.Must(s.Close(h.ctx))
	h.Must(os.Rename(data, s.dir+"/newer"))
	h.Must(os.Rename(s.dir+"/older", data))

	s = s.restart()
	if all, err := s.AdvanceStamps(h.ctx); len(all) > 0 || err != nil {
		t.Fatalf("got the stamps %v and the error %v before Start, want neither", all, err)
	}
	s.startWith(stamp)
	h.Await("the finding", func() error { return unless(s.status().RolledBack, "got %+v", s.status()) })
	h.Must(unless(!s.logged("starting etcd"), "etcd has run on the older data"))
	s = s.restart()
	if st := s.status(); !st.RolledBack || st.LastIndex == 0 {
		t.Fatalf("got the status %+v after a restart, want a log that is rolled back", st)
	}

	h.Must(os.Rename(data, s.dir+"/older"))
	h.Must(os.Rename(s.dir+"/newer", data))
	s.startWith(stamp)
	h.checkKeys(s.Endpoint, keys)
}

// startWith repeats the Start of the only member of cluster 1.
func (s *storage) startWith(stamp shard.Stamp) {
	s.h.Must(s.Start(s.h.ctx, shard.RaftMember{
		Identity: shard.Identity{Cluster: 1, Member: s.Member},
		Peers:    []shard.Peer{s.Peer},
		Stamp:    stamp,
		Notify:   func() {},
	}))
}

func (s *storage) awaitStamp() (stamp shard.Stamp) {
	s.h.Await("a stamp", func() error {
		all, err := s.AdvanceStamps(s.h.ctx)
		stamp = all[0]
		return unless(stamp != 0, "got none, and the error %v", err)
	})
	return stamp
}
