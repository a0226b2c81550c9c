package etcd

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/agents/etcd/internal/wal"
	"github.com/cairndb/cairn/shard"
)

// This file lets the members find each other after a majority has changed its addresses.
//
// etcd keeps the peer URLs in its log, so updateAddresses can change them only while there is a leader. Without one,
// the agent writes provisional URLs into the files of its stopped member. Nothing but the URLs changes, so the member
// keeps its identity, its vote and its data. The next leader commits the final URLs, which reach all members.

// provisional is the password in a URL that the cluster has not committed. etcd ignores it, but the leader sees that
// the URL is not the final one.
const provisional = ":provisional@"

// movedPeers is the reason to stop a server whose peers have moved.
type movedPeers struct{ peers []shard.Peer }

func (*movedPeers) Error() string { return "its peers have new addresses" }

// watchAddresses returns movedPeers if the running member has no leader, and lists an outdated address of a peer. It
// returns nil when ctx ends.
func (s *server) watchAddresses(ctx context.Context) error {
	for since := time.Now(); ctx.Err() == nil; pause(ctx, pollInterval) {
		if s.currentStatus().Leader != 0 {
			since = time.Now()
		}
		if time.Since(since) < leaderlessTime {
			continue
		}
		if moved := s.findMovedPeers(ctx); len(moved) > 0 {
			return &movedPeers{moved}
		}
		since = time.Now()
	}
	return nil
}

// findMovedPeers returns the peers that the running member lists under another address.
//
// The agent's own knowledge is outdated while its node is down. So a peer counts only if its cluster answers at the new
// address, or if another peer waits for the listed one in takeAddress.
func (s *server) findMovedPeers(ctx context.Context) (moved []shard.Peer) {
	m := s.currentMembership()
	members, _ := membersAt(ctx, s.address) // a server that does not answer lists no members
	for _, p := range m.Peers {
		a, err := addressOf(m.Shard, p.Endpoint)
		listed := m.find(members, p.Member)
		if err != nil || listed == nil || p.Member == m.Member || listed.hasAddress(a) {
			continue
		}
		isWanted := slices.ContainsFunc(m.addresses(), listed.hasAddress)
		if theirs, err := membersAt(ctx, a); !isWanted && m.find(theirs, p.Member) == nil {
			s.log.Info("a peer does not answer at its new address", "address", a, "error", err)
			continue
		}
		moved = append(moved, p)
	}
	return moved
}

// takeAddress prepares the first start of a member at a new address. It fails while messages for another member may
// arrive there. etcd 3.4 does not check for which member a message is meant, and so could win an election with the
// votes for another.
func (s *server) takeAddress(ctx context.Context, m membership) error {
	const remedy = "wait until that member has moved or is removed, or give this one another port in listen"
	peers := []shard.Peer{{Member: m.Member, Endpoint: s.cfg.Listen}}
	for _, p := range m.Peers {
		if p.Member == m.Member {
			continue
		}
		if a, _ := addressOf(m.Shard, p.Endpoint); a == s.address { // Start has checked the endpoint
			return fmt.Errorf("%s still has this address: %s", m.name(p.Member), remedy)
		}
		peers = append(peers, p)
	}
	for _, members := range m.listingsOfPeers(ctx) {
		isOther := func(e etcdMember) bool { return e.ID != m.EtcdID && e.hasAddress(s.address) }
		if i := slices.IndexFunc(members, isOther); i >= 0 {
			return fmt.Errorf("%s is still known under this address: %s", m.name(m.idOf(members[i])), remedy)
		}
	}
	s.readdress(peers)
	return s.store(func(m *membership) { m.Listen = s.cfg.Listen })
}

// readdress stores addresses in the files of the stopped member. After a failure, etcd must start anyway, because only
// etcd repairs a torn log. watchAddresses then causes the next attempt.
func (s *server) readdress(peers []shard.Peer) {
	m := s.currentMembership()
	var urls []string
	for _, p := range peers {
		url, _ := m.peerURL(p) // Start has checked the endpoint
		urls = append(urls, strings.Replace(url, "@", provisional, 1))
	}
	if err := wal.Readdress(s.path(memberDir), urls); err != nil {
		s.log.Warn("cannot store the addresses of the members", "error", err)
		return
	}
	s.log.Info("stored the addresses of the members", "urls", urls)
}
