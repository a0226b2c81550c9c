//go:build servers

package etcd_test

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/agents/etcd"
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
)

// These tests call a Storage directly, in place of a Cairn node.

func TestBootstrapIsRepeatedOnlyIfEtcdNeverStarted(t *testing.T) {
	t.Parallel()
	h := newHarness(t)
	peers := h.peers(1)
	s := h.open(t.TempDir(), peers[0], "--mistyped")
	s.start(1 /* cluster */, shard.Bootstrap, peers)
	h.Await("etcd has failed", func() error { return unless(s.logged("etcd has stopped"), "it has not") })
	s = s.restart()
	h.put(s.Endpoint)
	h.Must(s.Close(h.ctx))
	log := filepath.Join(s.dir, "0/data/member/wal")
	h.Must(os.Rename(log, s.dir+"/unmounted"))
	s = s.restart()
	if st := s.status(); !st.Lost || st.Member != 1 || s.logged("starting etcd") {
		t.Fatalf("got the status %+v without the log, want member 1 to be lost, and not to start", st)
	}
	h.Must(os.Rename(s.dir+"/unmounted", log))
	h.checkKeys(s.Endpoint, []string{"key"})
}

// A new member at the address of a lost one must not take that member's ID in etcd, which has voted.
func TestJoiningMemberWaitsUntilItIsAdded(t *testing.T) {
	t.Parallel()
	h := newHarness(t)
	all := h.bootstrap(3)
	h.Must(all[2].Delete(h.ctx, 0))
	all[2].Member = 4
	all[2].start(1 /* cluster */, shard.Join, []shard.Peer{all[0].Peer, all[1].Peer, all[2].Peer})
	h.Await("the member waits", func() error {
		return unless(all[2].status().Conditions.Worst().Kind == "joining", "it does not")
	})
	leader := h.awaitMembers(all[:2], "1 2 3")
	if all[2].logged("existing") {
		t.Error("etcd has started before its member was added")
	}
	follower := all[2-leader.Member]
	if err := follower.Remove(h.ctx, 0, 99); err == nil {
		t.Error("a follower has confirmed a removal")
	}
	if err := leader.AddLearner(h.ctx, 0, all[2].Peer); err == nil {
		t.Error("two members share an address, so each would get the messages of the other")
	}
	h.Await("the removal", func() error { return leader.Remove(h.ctx, 0, 3) })
	h.Await("the learner", func() error { return leader.AddLearner(h.ctx, 0, all[2].Peer) })
	h.Await("the promotion", func() error { return leader.Promote(h.ctx, 0, all[2].Peer) })
	h.awaitMembers(all, "1 2 4")
}

func TestMemberThatCairnHasNotAddedCanBeRemoved(t *testing.T) {
	t.Parallel()
	h := newHarness(t)
	all := h.bootstrap(1)
	var id uint64
	h.Must(h.etcd(all[0].Endpoint, func(ctx context.Context, c *clientv3.Client) error {
		resp, err := c.MemberAddAsLearner(ctx, []string{"http://" + h.Subnet + "9:2380"})
		if err == nil {
			id = resp.Member.ID
		}
		return err
	}))
	h.awaitMembers(all, fmt.Sprint("1 ", id))
	h.Must(all[0].Remove(h.ctx, 0, id))
	h.awaitMembers(all, "1")
}

// The former cluster keeps running. The survivor's log starts with a snapshot, in which it is a learner.
//
//test:ci
func TestLearnerRecoversOnceBesideFormerCluster(t *testing.T) {
	t.Parallel()
	h := newHarness(t)
	former, peers := h.bootstrap(1, "--snapshot-count=10"), h.peers(2)
	learner := h.open(t.TempDir(), peers[1], "--snapshot-count=10")
	learner.start(1 /* cluster */, shard.Join, peers)
	h.Must(former[0].AddLearner(h.ctx, 0, learner.Peer))
	h.Await("the learner", func() error { return unless(learner.status().Leader == 1, "it has no leader") })
	keys := h.putKeys(former[0], "before", 30)
	h.Await("the learner's snapshot", func() error {
		snapshots, _ := filepath.Glob(learner.dir + "/0/data/member/snap/*.snap")
		return unless(len(snapshots) > 1, "it has %q", snapshots)
	})
	h.Await("the learner's last key", func() error {
		return h.etcd(learner.Endpoint, func(ctx context.Context, c *clientv3.Client) error {
			resp, err := c.Get(ctx, keys[len(keys)-1], clientv3.WithSerializable())
			if err != nil {
				return err
			}
			return unless(resp.Count == 1, "it is missing")
		})
	})

	learner.Member = 1001
	learner.start(2 /* cluster */, shard.Recover, []shard.Peer{learner.Peer})
	h.awaitMembers([]*storage{learner}, "1001")
	keys = append(keys, h.putKeys(learner, "after", 1)...)
	h.putKeys(former[0], "foreign", 1)

	added := h.open(t.TempDir(), shard.Peer{Member: 1002, Endpoint: h.Subnet + "3:17500"})
	added.start(2 /* cluster */, shard.Join, []shard.Peer{learner.Peer, added.Peer})
	h.Must(learner.AddLearner(h.ctx, 0, added.Peer))
	h.Await("the promotion", func() error { return learner.Promote(h.ctx, 0, added.Peer) })
	learner = learner.restart()
	learner.start(2 /* cluster */, shard.Recover, []shard.Peer{learner.Peer})
	h.awaitMembers([]*storage{learner, added}, "1001 1002")
	h.checkKeys(added.Endpoint, keys)
	h.Must(h.etcd(learner.Endpoint, func(ctx context.Context, c *clientv3.Client) error {
		resp, err := c.Get(ctx, "foreign0")
		if err != nil {
			return err
		}
		return unless(resp.Count == 0, "a write of the former cluster has reached the new one")
	}))
}

// A member cannot tell whether the last entries of its log were acknowledged, so a recovery must keep them.
func TestRecoveryKeepsEntriesThatAreNotKnownToBeCommitted(t *testing.T) {
	t.Parallel()
	h := newHarness(t)
	all := h.bootstrap(2, "--heartbeat-interval=200", "--election-timeout=3000")
	for range 70 { // the log gets a second segment
		h.Await("a large value", func() error {
			return h.etcd(all[0].Endpoint, func(ctx context.Context, c *clientv3.Client) error {
				_, err := c.Put(ctx, "large", strings.Repeat("x", 1<<20))
				return err
			})
		})
	}
	leader := h.awaitMembers(all, "1 2")
	h.Must(all[2-leader.Member].Close(h.ctx))
	err := h.etcd(leader.Endpoint, func(ctx context.Context, c *clientv3.Client) error {
		_, err := c.Put(ctx, "uncommitted", "")
		return err
	})
	h.Must(unless(err != nil, "one of two members has committed a write"))
	before := leader.status()
	leader = leader.restart()
	if st := leader.status(); st.LastIndex != before.LastIndex || st.LastTerm != before.Term {
		t.Errorf("got the status %+v before etcd answers, want the end of the log as in %+v", st, before)
	}
	leader.Member = 1001
	leader.start(2 /* cluster */, shard.Recover, []shard.Peer{leader.Peer})
	h.checkKeys(leader.Endpoint, []string{"key", "large", "uncommitted"})
}

// etcd takes the addresses from its log, its snapshot or its database, depending on their ages and on its version.
//
//test:ci
func TestMajorityElectsLeaderAtNewAddresses(t *testing.T) {
	t.Parallel()
	for name, flags := range map[string][]string{"log": nil, "snapshot": {"--snapshot-count=10"}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := newHarness(t)
			all, peers := h.bootstrap(3, flags...), h.peers(3)
			keys := h.putKeys(all[0], "before", 30)
			for i, s := range all {
				h.Must(s.Close(h.ctx))
				peers[i].Endpoint = strings.Replace(s.Endpoint, ":17500", ":17600", 1)
			}
			move := func(i int) {
				all[i] = h.open(all[i].dir, peers[i])
				all[i].start(1 /* cluster */, shard.Bootstrap, peers)
			}
			move(0)
			move(1)
			h.awaitMembers(all[:2], "1 2 3")
			keys = append(keys, h.putKeys(all[0], "after", 1)...)
			move(2)
			for _, s := range all {
				h.checkKeys(s.Endpoint, keys)
				h.awaitPeerURLs(s, peers)
			}
		})
	}
}

func TestMembersExchangeTheirAddresses(t *testing.T) {
	t.Parallel()
	h := newHarness(t)
	version, err := exec.Command("etcd", "--version").Output()
	h.Must(err)
	all, former, peers := h.bootstrap(3), h.peers(3), h.peers(3)
	keys := h.putKeys(all[0], "before", 3)
	for i := range peers {
		peers[i].Endpoint = former[(i+1)%len(all)].Endpoint
	}
	h.moveAll(all, peers)
	if regexp.MustCompile(`Version: 3\.4\.[12]\d\b`).Match(version) { // it would mix up the messages
		for _, s := range all {
			h.awaitCondition(s, "choose another port in listen")
			h.Must(unless(!s.logged("starting etcd"), "the member has run at the address of another one"))
		}
		for i := range peers {
			peers[i].Endpoint = strings.Replace(peers[i].Endpoint, ":17500", ":17600", 1)
		}
		h.moveAll(all, peers)
	}
	for _, s := range all {
		h.checkKeys(s.Endpoint, keys)
		h.awaitPeerURLs(s, peers)
	}
}

func TestFailureToStoreAddressesIsReportedAndRetried(t *testing.T) {
	t.Parallel()
	h := newHarness(t)
	all, peers := h.bootstrap(2), h.peers(2)
	keys := h.putKeys(all[0], "before", 1)
	for i, s := range all {
		peers[i].Endpoint = strings.Replace(s.Endpoint, ":17500", ":17600", 1)
		h.Must(os.WriteFile(s.dir+"/0/data/member/wal/x.wal", []byte("etcd ignores a file with this name"), 0o600))
	}
	h.moveAll(all, peers)
	for _, s := range all {
		h.awaitCondition(s, "cannot store the new addresses")
	}
	for _, s := range all {
		h.Must(os.Remove(s.dir + "/0/data/member/wal/x.wal"))
	}
	for _, s := range all {
		h.checkKeys(s.Endpoint, keys)
		h.Await("the end of the condition", func() error {
			return unless(len(s.status().Conditions) == 0, "it has %v", s.status().Conditions)
		})
	}
}

// moveAll restarts the members at new addresses.
func (h harness) moveAll(all []*storage, peers []shard.Peer) {
	for _, s := range all {
		h.Must(s.Close(h.ctx))
	}
	for i := range all {
		all[i] = h.open(all[i].dir, peers[i])
		all[i].start(1 /* cluster */, shard.Bootstrap, peers)
	}
}

func (h harness) awaitCondition(s *storage, text string) {
	h.Helper()
	h.Await("a condition", func() error { return rig.Contains(fmt.Sprint(s.status().Conditions), text) })
}

func TestMemberSurvivesCrashWhileItsLogIsReplaced(t *testing.T) {
	t.Parallel()
	h := newHarness(t)
	s := h.bootstrap(1)[0]
	keys := h.putKeys(s, "before", 1)
	h.Must(s.Close(h.ctx))
	log := s.dir + "/0/data/member/wal"
	h.Must(os.Rename(log, log+datadir.OldSuffix))
	s = h.open(s.dir, s.Peer)
	h.Must(unless(!s.status().Lost, "the member counts as lost"))
	h.checkKeys(s.Endpoint, keys)
}

// An agent has outdated peers while its node is down.
func TestMemberWithoutLeaderIgnoresAddressesThatDoNotAnswer(t *testing.T) {
	t.Parallel()
	h := newHarness(t)
	all, peers := h.bootstrap(2), h.peers(2)
	h.Must(all[1].Close(h.ctx))
	h.Await("the end of the leadership", func() error { return unless(all[0].status().Leader == 0, "it has a leader") })
	outdated := []shard.Peer{peers[0], {Member: 2, Endpoint: h.Subnet + "9:17500"}}
	all[0].start(1 /* cluster */, shard.Bootstrap, outdated)
	h.Await("the agent's check", func() error {
		return unless(all[0].logged("does not answer at its new address"), "it has logged nothing")
	})
	h.awaitPeerURLs(all[0], peers)
}

// awaitPeerURLs waits until a member lists exactly the URLs of the peers.
func (h harness) awaitPeerURLs(s *storage, peers []shard.Peer) {
	h.Helper()
	var want []string
	for _, p := range peers {
		a := netip.MustParseAddrPort(p.Endpoint)
		want = append(want, fmt.Sprintf("http://member-%d-of-1@%s:%d", p.Member, a.Addr(), a.Port()+1))
	}
	h.Await("the peer URLs", func() error {
		own, _ := url.Parse(want[s.Member-1])
		resp, err := (&http.Client{Transport: &http.Transport{DisableKeepAlives: true}}).
			Get("http://" + own.Host + "/members")
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		var members []struct{ PeerURLs []string }
		err = json.NewDecoder(resp.Body).Decode(&members)
		var got []string
		for _, m := range members {
			got = append(got, m.PeerURLs...)
		}
		slices.Sort(got)
		return cmp.Or(err, unless(slices.Equal(got, want), "got %q, want %q", got, want))
	})
}

type storage struct {
	*etcd.Storage
	shard.Peer
	h      harness
	dir    string
	logged func(text string) bool
}

func (h harness) open(dir string, p shard.Peer, flags ...string) *storage {
	log, err := os.Create(filepath.Join(h.TempDir(), "log"))
	h.Must(err)
	h.Cleanup(func() { _ = log.Close() })
	logger := slog.New(slog.NewTextHandler(io.MultiWriter(h.Output(), log), nil)).With("endpoint", p.Endpoint)
	cfg := etcd.Config{Config: supervisor.Config{Directory: dir, Listen: p.Endpoint}, Flags: flags}
	s, err := etcd.Open(cfg, logger)
	h.Must(err)
	h.Cleanup(func() { h.Must(s.Close(context.Background())) })
	return &storage{s, p, h, dir, func(text string) bool {
		all, err := os.ReadFile(log.Name())
		h.Must(err)
		return strings.Contains(string(all), text)
	}}
}

// restart opens the same directory without flags.
func (s *storage) restart() *storage {
	s.h.Must(s.Close(s.h.ctx))
	return s.h.open(s.dir, s.Peer)
}

func (s *storage) start(cluster uint64, mode shard.StartMode, peers []shard.Peer) {
	m := shard.RaftMember{
		Identity: shard.Identity{Cluster: cluster, Member: s.Member},
		Mode:     mode,
		Peers:    peers,
		Notify:   func() {},
	}
	if mode != shard.Join {
		m.Voters = peers
	}
	s.h.Must(s.Start(s.h.ctx, m))
}

func (s *storage) status() shard.RaftStatus {
	all, err := s.Status(s.h.ctx, 0)
	s.h.Must(err)
	return all[0]
}

func (h harness) peers(n uint64) (all []shard.Peer) {
	for id := range n {
		all = append(all, shard.Peer{Member: id + 1, Endpoint: fmt.Sprint(h.Subnet, id+1, ":17500")})
	}
	return all
}

// bootstrap starts the members of cluster 1, and waits until each accepts a write.
func (h harness) bootstrap(n uint64, flags ...string) (all []*storage) {
	peers := h.peers(n)
	for _, p := range peers {
		s := h.open(h.TempDir(), p, flags...)
		s.start(1 /* cluster */, shard.Bootstrap, peers)
		all = append(all, s)
	}
	for _, p := range peers {
		h.put(p.Endpoint)
	}
	return all
}

// awaitMembers waits until one of the storages leads, and reports the members with the given IDs.
func (h harness) awaitMembers(all []*storage, want string) (leader *storage) {
	h.Helper()
	h.Await("the members "+want, func() error {
		var ids []uint64
		for _, s := range all {
			for _, m := range s.status().Members {
				leader, ids = s, append(ids, m.Member)
			}
		}
		slices.Sort(ids)
		return unless(fmt.Sprint(ids) == "["+want+"]", "got %v", ids)
	})
	return leader
}

func (h harness) putKeys(s *storage, prefix string, n int) (keys []string) {
	for i := range n {
		keys = append(keys, fmt.Sprint(prefix, i))
		h.Await("a write", func() error {
			return h.etcd(s.Endpoint, func(ctx context.Context, c *clientv3.Client) error {
				_, err := c.Put(ctx, keys[i], "")
				return err
			})
		})
	}
	return keys
}
