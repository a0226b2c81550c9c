package node

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

// symptoms finds what does not work on this node, without looking for a cause. So cairn status also reports the faults
// that no rule of its diagnosis explains. It is safe for concurrent use.
type symptoms struct {
	node   *Node
	member *member

	mu          sync.Mutex
	campaigning map[base.RangeID]time.Time // when the local replica began to campaign, if no leader has followed
	brokenLinks map[base.NodeID]brokenLink
}

type brokenLink struct {
	since  time.Time
	reason error
}

func newSymptoms(n *Node, m *member) *symptoms {
	return &symptoms{
		node:        n,
		member:      m,
		campaigning: make(map[base.RangeID]time.Time),
		brokenLinks: make(map[base.NodeID]brokenLink),
	}
}

// OnReplicaChanged implements store.ReplicaObserver. It skips shards, whose leaders cairn status counts itself.
func (s *symptoms) OnReplicaChanged(c raftgroup.StateChange) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c.Destroyed || c.Leader != 0 || c.Descriptor.GetShard() != nil {
		delete(s.campaigning, c.Range)
	} else if c.Role == raftgroup.Candidate && s.campaigning[c.Range].IsZero() {
		s.campaigning[c.Range] = time.Now()
	}
}

// PeerUp implements transport.PeerObserver.
func (s *symptoms) PeerUp(node base.NodeID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.brokenLinks, node)
}

// PeerDown implements transport.PeerObserver.
func (s *symptoms) PeerDown(node base.NodeID, reason error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.brokenLinks[node] = brokenLink{time.Now(), reason}
}

func (s *symptoms) warnings() (all []*clusterpb.Warning) {
	add := func(kind, next, format string, args ...any) {
		cause := fmt.Sprintf(format, args...)
		all = append(all, &clusterpb.Warning{Kind: kind, Cause: cause, Next: next})
	}
	if err := s.member.store.Stuck(); err != nil {
		add("stuck", "check its disk, and read its log", "the process is not healthy: %v", err)
	}
	if s.member.store.DiskStallHidden() {
		add("disk-stalled", "check its disk, and read the kernel's log", "its disk has stalled")
	}
	if err := s.member.members.CheckServing(); err != nil {
		add("not-serving", "if that lasts, read its log", "it serves no clients: %v", err)
	}
	if peer, reason := s.firstBrokenLink(); reason != nil {
		address, _ := s.node.registry.Address(peer)
		add(base.WarningSymptom, "check the network between the nodes: cairn node matrix",
			"it cannot connect to the node at %s: %s", address, status.Convert(reason).Message())
	}
	if warning := s.node.lookupWarning(); warning != "" {
		add(base.WarningSymptom, "check DNS and /etc/hosts on that machine", "it %s", warning)
	}
	if ranges := s.leaderlessRanges(); len(ranges) > 0 {
		add(base.WarningSymptom, "cairn status --ranges shows their replicas",
			"it finds no leader for %d of its ranges, such as %s", len(ranges), slices.Min(ranges))
	}
	if outside := s.node.cfg.Warnings; outside != nil {
		all = append(all, outside()...)
	}
	return all
}

// firstBrokenLink returns a peer that has been unreachable for symptomDelay, or a nil reason if there is none.
func (s *symptoms) firstBrokenLink() (peer base.NodeID, reason error) {
	peers := s.member.transport.Peers() // without the nodes that were removed
	slices.SortFunc(peers, func(a, b transport.PeerStatus) int { return cmp.Compare(a.Node, b.Node) })
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range peers {
		if link, ok := s.brokenLinks[p.Node]; ok && !p.Up && time.Since(link.since) >= symptomDelay {
			return p.Node, link.reason
		}
	}
	return 0, nil
}

func (s *symptoms) leaderlessRanges() (ranges []base.RangeID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for id, since := range s.campaigning {
		if time.Since(since) >= symptomDelay {
			ranges = append(ranges, id)
		}
	}
	return ranges
}
