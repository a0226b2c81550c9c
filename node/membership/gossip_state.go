package membership

import (
	"cmp"
	"maps"
	"math"
	"math/bits"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// state holds the entries that a node has heard, and decides what the node sends. It is a pure state machine, without a
// clock, I/O or randomness.
type state struct {
	self    base.NodeID
	own     *kvpb.GossipEntry
	entries map[base.NodeID]*kvpb.GossipEntry // including own
	gone    map[base.NodeID]bool              // nodes that can never return: their entries are dropped
	news    map[base.NodeID]int               // for each changed entry, how many more times to push it
	// urgentFrames is the number of frames that are still to be sent at the short interval, because a node is new, has
	// moved or has changed.
	urgentFrames int
	page         base.NodeID // start of the next digest, if not all versions fit into one
	sum          uint64      // checksum of the versions of entries
}

func newState(self base.NodeID, inc base.Incarnation) *state {
	return &state{
		self:    self,
		entries: make(map[base.NodeID]*kvpb.GossipEntry),
		gone:    make(map[base.NodeID]bool),
		news:    make(map[base.NodeID]int),
		own:     &kvpb.GossipEntry{Version: &kvpb.GossipVersion{NodeId: uint64(self), Incarnation: uint64(inc)}},
	}
}

// updateOwn changes this node's entry. It modifies a copy, because a frame that is being sent may still refer to the
// old entry.
func (s *state) updateOwn(change func(*kvpb.GossipEntry)) {
	e := proto.CloneOf(s.own)
	change(e)
	if s.entries[s.self] != nil && proto.Equal(e, s.own) {
		return
	}
	e.Version.Seq++
	s.own = e
	s.put(e)
}

// put stores an entry that is newer than the known one, and schedules it to be sent to others.
func (s *state) put(e *kvpb.GossipEntry) {
	id := base.NodeID(e.Version.NodeId)
	old := s.entries[id]
	assert.Debug(old == nil || compareVersions(e.Version, old.Version) > 0,
		"an entry of gossip is replaced by an older one")
	assert.Debug(!s.gone[id] && (id != s.self || e == s.own),
		"gossip revives a node, or overwrites this node's own entry")
	if old != nil {
		s.sum ^= hashVersion(old.Version)
	}
	s.entries[id] = e
	s.sum ^= hashVersion(e.Version)
	// Each node that hears of the entry passes it to about log2(n) of the n nodes. That reaches nearly all nodes, and
	// the checksums reach the rest.
	s.news[id] = 1 + bits.Len(uint(len(s.entries)))
	if old == nil || old.Address != e.Address || old.Binary != e.Binary || !proto.Equal(old.Record, e.Record) {
		s.urgentFrames = s.news[id]
	}
}

// forget drops a node that can never return.
func (s *state) forget(id base.NodeID) {
	if id == s.self || s.gone[id] {
		return
	}
	s.gone[id] = true
	if e := s.entries[id]; e != nil {
		s.sum ^= hashVersion(e.Version)
		delete(s.entries, id)
		delete(s.news, id)
	}
}

// firstFrame returns the first frame of an exchange; call markSent if it was sent. If urgent is set, the frame has the
// changed entries but no checksum, because the checksums of all nodes differ while a change spreads.
func (s *state) firstFrame(urgent bool) *kvpb.Gossip {
	if assert.Expensive {
		s.checkSummaries()
	}
	g := &kvpb.Gossip{}
	if !urgent {
		g.Sum = s.sum
	}
	s.urgentFrames = max(0, s.urgentFrames-1)
	size := 0
	for _, id := range slices.Sorted(maps.Keys(s.news)) {
		if !addIfFits(g, s.entries[id], &size) {
			break
		}
	}
	return g
}

// markSent records that a frame from firstFrame was sent.
func (s *state) markSent(g *kvpb.Gossip) {
	for _, e := range g.Entries {
		id := base.NodeID(e.Version.NodeId)
		s.news[id]--
		if s.news[id] <= 0 {
			delete(s.news, id)
		}
	}
}

// receive processes a frame. It returns the answer, or nil, and the entries that were new.
func (s *state) receive(g *kvpb.Gossip) (answer *kvpb.Gossip, news []*kvpb.GossipEntry) {
	for _, e := range g.Entries {
		if s.isNews(e) {
			s.put(e)
			news = append(news, e)
		}
	}
	answer = &kvpb.Gossip{}
	size := 0
	s.answerDigest(g, answer, &size)
	for _, id := range g.Wants {
		if e := s.entries[base.NodeID(id)]; e != nil && !addIfFits(answer, e, &size) {
			break
		}
	}
	if g.Sum != 0 && g.Sum != s.sum {
		s.addDigest(answer)
	}
	if len(answer.Entries)+len(answer.Wants) == 0 && answer.DigestTo == 0 {
		return nil, news
	}
	return answer, news
}

// isNews reports whether an entry is newer than the known one. Entries about this node itself never are.
func (s *state) isNews(e *kvpb.GossipEntry) bool {
	id := base.NodeID(e.Version.NodeId)
	if id == s.self || s.gone[id] {
		return false
	}
	old := s.entries[id]
	if old == nil {
		return len(s.entries) < gossipNodes
	}
	return compareVersions(e.Version, old.Version) > 0
}

// answerDigest answers a digest with the entries that its sender lacks, and the IDs of those that are missing here.
func (s *state) answerDigest(g, answer *kvpb.Gossip, size *int) {
	if g.DigestTo == 0 {
		return
	}
	theirs := make(map[base.NodeID]*kvpb.GossipVersion, len(g.Digest))
	for _, v := range g.Digest {
		id := base.NodeID(v.NodeId)
		theirs[id] = v
		have := s.entries[id]
		if id != s.self && !s.gone[id] && (have == nil || compareVersions(v, have.Version) > 0) {
			answer.Wants = append(answer.Wants, v.NodeId)
		}
	}
	for _, id := range s.ids() {
		e := s.entries[id]
		if uint64(id) < g.DigestFrom || uint64(id) > g.DigestTo {
			continue
		}
		if v := theirs[id]; (v == nil || compareVersions(e.Version, v) > 0) && !addIfFits(answer, e, size) {
			return
		}
	}
}

// addDigest adds a digest of the known versions to a frame. If not all fit, it covers a part of the IDs, and the next
// digest continues there.
func (s *state) addDigest(answer *kvpb.Gossip) {
	ids := s.ids()
	from, _ := slices.BinarySearch(ids, s.page)
	if from == len(ids) || len(ids) <= gossipDigest {
		from = 0
	}
	to := min(from+gossipDigest, len(ids))
	answer.DigestFrom, answer.DigestTo, s.page = 0, math.MaxUint64, 0
	if from > 0 {
		answer.DigestFrom = uint64(ids[from])
	}
	if to < len(ids) {
		answer.DigestTo, s.page = uint64(ids[to])-1, ids[to]
	}
	assert.Debug(answer.DigestFrom <= answer.DigestTo && to-from <= gossipDigest,
		"a digest is one that its receiver rejects")
	for _, id := range ids[from:to] {
		answer.Digest = append(answer.Digest, s.entries[id].Version)
	}
}

func (s *state) ids() []base.NodeID { return slices.Sorted(maps.Keys(s.entries)) }

// addIfFits adds an entry to a frame if there is room. The first entry always fits.
func addIfFits(g *kvpb.Gossip, e *kvpb.GossipEntry, size *int) bool {
	n := proto.Size(e)
	if *size > 0 && *size+n > gossipFrameBytes {
		return false
	}
	*size += n
	g.Entries = append(g.Entries, e)
	return true
}

func compareVersions(a, b *kvpb.GossipVersion) int {
	return cmp.Or(cmp.Compare(a.Incarnation, b.Incarnation), cmp.Compare(a.Seq, b.Seq))
}

// hashVersion returns a hash that is almost certainly unique to a version. The XOR over a set of versions identifies
// the set.
func hashVersion(v *kvpb.GossipVersion) uint64 {
	r := base.NewRand(v.NodeId)
	r = base.NewRand(r.Uint64() ^ v.Incarnation)
	r = base.NewRand(r.Uint64() ^ v.Seq)
	return r.Uint64()
}

// checkSummaries asserts that the checksum and the list of news agree with the entries.
func (s *state) checkSummaries() {
	var sum uint64
	for _, e := range s.entries {
		sum ^= hashVersion(e.Version)
	}
	assert.Debug(sum == s.sum, "the checksum of gossip is not that of the entries")
	for id, pushes := range s.news {
		assert.Debug(s.entries[id] != nil && pushes > 0, "gossip spreads news that has ended")
	}
}
