package etcd

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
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
		patience := leaderlessTime
		s.update(func(st *shard.RaftStatus) {
			if st.Leader != 0 {
				since, s.readdressFailure = time.Now(), ""
			} else if s.readdressFailure != "" {
				patience = recoveryInterval
			}
		})
		if time.Since(since) < patience || s.currentMembership().Paused {
			continue
		}
		if moved := s.findMovedPeers(ctx); len(moved) > 0 {
			return &movedPeers{moved}
		}
		since = time.Now()
	}
	return nil
}

// findMovedPeers returns the peers that the running member lists under another address. A peer counts only if its
// cluster answers at the new address, because the agent's own knowledge is outdated while its node is down.
func (s *server) findMovedPeers(ctx context.Context) (moved []shard.Peer) {
	m := s.currentMembership()
	members, _ := membersAt(ctx, s.address) // a server that does not answer lists no members
	for _, p := range m.Peers {
		a, err := addressOf(m.Shard, p.Endpoint)
		listed := m.find(members, p.Member)
		if err != nil || listed == nil || p.Member == m.Member || listed.hasAddress(a) {
			continue
		}
		if theirs, err := membersAt(ctx, a); m.find(theirs, p.Member) == nil {
			s.log.Info("a peer does not answer at its new address", "address", a, "error", err)
			continue
		}
		moved = append(moved, p)
	}
	return moved
}

// readdress stores addresses in the files of a member that has just been stopped. After a failure, etcd starts anyway:
// a peer may still reach it, and only etcd repairs a torn log.
func (s *server) readdress(peers []shard.Peer) {
	m := s.currentMembership()
	var urls []string
	for _, p := range peers {
		url, _ := m.peerURL(p) // Start has checked the endpoint
		urls = append(urls, strings.Replace(url, "@", provisional, 1))
	}
	var failure string
	err := wal.Readdress(s.path(memberDir), urls)
	if err != nil {
		failure = "cannot store the new addresses of the peers: " + err.Error()
	}
	s.log.Info("storing the new addresses of the peers", "urls", urls, "error", err)
	s.update(func(*shard.RaftStatus) { s.readdressFailure = failure })
}

// setPeers replaces the peers, and remembers the earlier endpoints of those that remain.
func (m *membership) setPeers(peers []shard.Peer) {
	var former []shard.Peer
	for _, p := range slices.Concat(m.FormerPeers, m.Peers) {
		hasMoved := slices.ContainsFunc(peers, func(now shard.Peer) bool { return now.Member == p.Member && now != p })
		if hasMoved && !slices.Contains(former, p) {
			former = append(former, p)
		}
	}
	m.Peers, m.FormerPeers = peers, former
}

// takeAddress precedes the first start of a member at a new address.
//
// Messages for an earlier owner of that address may arrive at any time, because a peer that is down learns of no move.
// An old etcd takes them as its own, and so could win an election with the votes for another member.
func (s *server) takeAddress(ctx context.Context, m membership) error {
	for _, p := range slices.Concat(m.Peers, m.FormerPeers) {
		if a, _ := addressOf(m.Shard, p.Endpoint); p.Member == m.Member || a != s.address {
			continue
		}
		version, err := exec.CommandContext(ctx, s.cfg.Program, "--version").Output()
		if err != nil {
			return err
		}
		if !checksAddressee(string(version)) {
			return fmt.Errorf("%w: choose another port in listen, or use etcd 3.4.32, 3.5.14 or later", errAddressTaken)
		}
	}
	return s.store(func(m *membership) { m.Listen = s.cfg.Listen })
}

var errAddressTaken = errors.New("another member has had this address, and this etcd would accept its messages")

// checksAddressee reports whether an etcd ignores the messages for other members. version is its output for --version.
// See https://github.com/etcd-io/etcd/pull/17078.
func checksAddressee(version string) bool {
	var minor, patch int
	_, err := fmt.Sscanf(version, "etcd Version: 3.%d.%d", &minor, &patch)
	return err == nil && (minor > 5 || minor == 5 && patch >= 14 || minor == 4 && patch >= 32)
}
