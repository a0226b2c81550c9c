package sim

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// rules checks the invariants that must always hold. It sees the state of all nodes.
type rules struct {
	world          *world
	leaders        map[rangeTerm]base.NodeID
	entries        map[rangeIndex]entrySum
	checksums      map[rangeIndex]uint64
	owners         map[rangeReplica]base.NodeID
	tombstones     map[nodeRange]base.ReplicaID // lowest replica id that the node may still create
	replicaChanges map[base.RangeID]replicaChange
	crashApplied   map[nodeRange]uint64    // applied index of a replica in the last crash image
	committed      map[base.RangeID]uint64 // highest index that any node has applied
	puts           map[rangeData]uint64    // index at which each put was applied
	positions      map[keyspaceData]int64  // position at which each command was last applied
	// offset converts a log index of a range to a position in the write order of its keyspace: position = offset +
	// index. Splits and merges adjust the offset, so that positions keep increasing.
	offset map[base.RangeID]int64
	tiling *tiling
	// refused holds the hashes of writes that a range rejected, because it did not contain their keys or was frozen.
	// Such a write is retried, and so may appear in a log twice.
	refused      map[uint64]bool
	logEnds      []rangeIndex // new ends of the logs that this pass has overwritten
	leaseHolders map[base.RangeID]base.NodeID
	leaseless    map[nodeRange]leaselessLeader
}

// rangeData identifies a command by the hash of its bytes.
type rangeData struct {
	id  base.RangeID
	sum uint64
}

// keyspaceData identifies a command of a keyspace by the hash of its bytes.
type keyspaceData struct {
	keyspace base.KeyspaceID
	sum      uint64
}

// position returns the position of an applied command in the write order of its keyspace.
func (r *rules) position(ks base.KeyspaceID, sum uint64) (int64, bool) {
	at, ok := r.positions[keyspaceData{ks, sum}]
	return at, ok
}

// replicaChange is the last change of a range's replicas.
type replicaChange struct {
	generation uint64
	changedAt  time.Duration           // when the first replica, or later the leader, applied the change
	atLeader   *metapb.RangeDescriptor // the newest descriptor that a leader has applied
}

type rangeTerm struct {
	id   base.RangeID
	term uint64
}

type rangeIndex struct {
	id    base.RangeID
	index uint64
}

type rangeReplica struct {
	id      base.RangeID
	replica base.ReplicaID
}

type nodeRange struct {
	node base.NodeID
	id   base.RangeID
}

type entrySum struct{ term, sum uint64 }

func newRules(w *world) *rules {
	return &rules{
		world:          w,
		leaders:        make(map[rangeTerm]base.NodeID),
		entries:        make(map[rangeIndex]entrySum),
		checksums:      make(map[rangeIndex]uint64),
		owners:         make(map[rangeReplica]base.NodeID),
		tombstones:     make(map[nodeRange]base.ReplicaID),
		replicaChanges: make(map[base.RangeID]replicaChange),
		crashApplied:   make(map[nodeRange]uint64),
		committed:      make(map[base.RangeID]uint64),
		puts:           make(map[rangeData]uint64),
		positions:      make(map[keyspaceData]int64),
		offset:         make(map[base.RangeID]int64),
		refused:        make(map[uint64]bool),
		leaseHolders:   make(map[base.RangeID]base.NodeID),
		leaseless:      make(map[nodeRange]leaselessLeader),
	}
}

// onStateChange checks that a term has at most one leader.
func (r *rules) onStateChange(p *process, c *raftgroup.StateChange) {
	r.world.discoverRange(c.Descriptor)
	if !c.Destroyed && c.Replica != 0 {
		r.claimReplicaID(p.node.id, c.Range, c.Replica)
	}
	last, generation := r.replicaChanges[c.Range], c.Descriptor.GetGeneration()
	if generation > last.generation {
		last.generation, last.changedAt = generation, r.world.now
	}
	if c.Role == raftgroup.Leader && generation > last.atLeader.GetGeneration() {
		last.atLeader, last.changedAt = c.Descriptor, r.world.now
	}
	r.replicaChanges[c.Range] = last
	if !c.Destroyed && c.Role == raftgroup.Candidate {
		r.checkVoter(p, c.Range, "campaigns for")
	}
	if c.Destroyed || c.Role != raftgroup.Leader {
		return
	}
	at := rangeTerm{c.Range, c.Term}
	if old, ok := r.leaders[at]; !ok {
		r.leaders[at] = p.node.id
		r.world.count("elections")
	} else if old != p.node.id {
		r.world.violate("one leader per term", "%s and %s both lead %s at term %d", old, p.node.id, c.Range, c.Term)
	}
	r.checkVoter(p, c.Range, "leads")
}

// checkVoter checks that leaders and candidates are voters in their own applied descriptor.
func (r *rules) checkVoter(p *process, id base.RangeID, what string) {
	st, ok := p.driver.Status(id)
	if !ok || st.Descriptor == nil {
		return
	}
	if rep := desc.Replica(st.Descriptor, st.Replica); rep == nil ||
		rep.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
		r.world.violate("only voters campaign", "%s %s %s as replica %d, which is not a voter: %s",
			p.node.id, what, id, st.Replica, desc.Format(st.Descriptor))
	}
}

// checkEffects checks the effects of a pass before they are executed: messages may only refer to durable state.
func (r *rules) checkEffects(p *process, eff *raftgroup.Effects) {
	for i := range eff.Messages {
		r.checkMessage(p, &eff.Messages[i])
	}
	for i := range eff.Appends {
		a := &eff.Appends[i]
		r.checkReplicaID(p, a)
		if n := len(a.Entries); n > 0 && a.OldLast > a.Entries[n-1].GetIndex() {
			r.logEnds = append(r.logEnds, rangeIndex{a.Range, a.Entries[n-1].GetIndex()})
		}
	}
	for i := range eff.Applies {
		r.checkApply(p, &eff.Applies[i])
	}
}

// checkLogEnds checks that an overwritten log has no old entries after the new ones.
func (r *rules) checkLogEnds(p *process) {
	for _, end := range r.logEnds {
		r.world.count("log ends checked")
		if _, err := p.eng.Get(keys.RaftLogEntry(end.id, end.index+1)); !errors.Is(err, engine.ErrNotFound) {
			r.world.violate("logs match",
				"%s: the log of %s was overwritten up to index %d, but later entries remain: %v",
				p.node.id, end.id, end.index, err)
		}
	}
	r.logEnds = r.logEnds[:0]
}

// beginReadCheck records the commit index at the start of a linearizable read. It returns a function to call when the
// read is served, which checks that the replica has applied that index.
func (r *rules) beginReadCheck(p *process, id base.RangeID) func() {
	committed := r.committed[id]
	return func() {
		r.world.count("linearizable reads checked")
		if v := p.store.View(id); v != nil && v.AppliedIndex < committed {
			r.world.violate("reads are linearizable",
				"%s served a read of %s at index %d, but index %d was committed before the read began",
				p.node.id, id, v.AppliedIndex, committed)
		}
	}
}

// checkReplicaID checks that a replica id belongs to one node, and is not reused after the replica was destroyed.
func (r *rules) checkReplicaID(p *process, a *raftgroup.Append) {
	key := nodeRange{p.node.id, a.Range}
	if a.Destroy != 0 {
		r.tombstones[key] = max(r.tombstones[key], a.Destroy)
		return
	}
	if a.ReplicaID == 0 {
		return
	}
	r.claimReplicaID(p.node.id, a.Range, a.ReplicaID)
	if a.ReplicaID < r.tombstones[key] {
		r.world.violate("replica ids are not reused",
			"%s created replica %d of %s, but the tombstone there forbids ids below %d",
			p.node.id, a.ReplicaID, a.Range, r.tombstones[key])
	}
}

// checkSplitReplica checks that a split does not create a replica whose id has a tombstone on the node.
func (r *rules) checkSplitReplica(p *process, id base.RangeID, replica uint64) {
	r.world.count("replicas created by splits")
	if _, err := p.eng.Get(keys.RaftReplicaID(id)); err == nil {
		r.world.count("split replicas that had received messages before")
	}
	if raw, err := p.eng.Get(keys.RaftTombstone(id)); err == nil && decodeUint64(raw) > replica {
		r.world.violate("replica ids are not reused",
			"%s created replica %d of %s by a split, but the tombstone there forbids ids below %d",
			p.node.id, replica, id, decodeUint64(raw))
	}
}

// checkSplitHardState checks that a split does not decrease the term of an existing replica.
func (r *rules) checkSplitHardState(p *process, id base.RangeID, raw []byte) {
	before, after := &raftpb.HardState{}, &raftpb.HardState{}
	old, err := p.eng.Get(keys.RaftHardState(id))
	if err != nil || proto.Unmarshal(old, before) != nil || proto.Unmarshal(raw, after) != nil {
		return
	}
	if after.GetTerm() < before.GetTerm() {
		r.world.violate("terms are monotonic", "a split decreased the term of %s on %s from %d to %d",
			id, p.node.id, before.GetTerm(), after.GetTerm())
	}
}

func (r *rules) claimReplicaID(n base.NodeID, id base.RangeID, replica base.ReplicaID) {
	k := rangeReplica{id, replica}
	if owner, ok := r.owners[k]; ok && owner != n {
		r.world.violate("replica ids are not reused", "replica %d of %s is on %s, but was on %s", replica, id, n, owner)
	}
	r.owners[k] = n
}

// checkMessage checks that a response refers only to durable state.
func (r *rules) checkMessage(p *process, m *raftgroup.Message) {
	d, ok := p.node.disk.(*mapDisk)
	if m.Raft == nil || !ok {
		return
	}
	wasRemoved := m.FromReplica < r.tombstones[nodeRange{p.node.id, m.Range}]
	if wasRemoved && m.Raft.GetType() == raftpb.MsgPreVoteResp && m.Raft.GetReject() {
		r.world.count("pre-votes refused for a removed replica")
		return // the refusal promises nothing, and only names a committed entry
	}
	if raw, err := d.eng.GetSynced(keys.RaftReplicaID(m.Range)); (err != nil ||
		decodeUint64(raw) != uint64(m.FromReplica)) &&
		!r.createdBySplit(d.eng, m) {
		r.world.violate("durable before sent", "%s sends %s for %s as replica %d, but the id on disk is %x",
			p.node.id, m.Raft.GetType(), m.Range, m.FromReplica, raw)
	}
	if m.Raft.GetReject() || m.Raft.GetType() == raftpb.MsgAppResp && m.Raft.GetIndex() <= apply.InitialIndex {
		return // the log of a new range begins after this index
	}
	t := m.Raft.GetType()
	if t != raftpb.MsgAppResp && t != raftpb.MsgVoteResp {
		return
	}
	r.world.count("responses checked against the disk")
	hard := &raftpb.HardState{}
	if raw, err := d.eng.GetSynced(keys.RaftHardState(m.Range)); err == nil {
		if err := proto.Unmarshal(raw, hard); err != nil {
			r.world.violate("durable before sent", "%s: HardState of %s: %v", p.node.id, m.Range, err)
		}
	}
	switch {
	case hard.GetTerm() < m.Raft.GetTerm():
		r.world.violate("durable before sent", "%s sends %s of term %d for %s, but the term on disk is %d",
			p.node.id, t, m.Raft.GetTerm(), m.Range, hard.GetTerm())
	case t == raftpb.MsgVoteResp && hard.GetTerm() == m.Raft.GetTerm() && hard.GetVote() != m.Raft.GetTo():
		r.world.violate("durable before sent", "%s votes for %d at term %d of %s, but the vote on disk is %d",
			p.node.id, m.Raft.GetTo(), hard.GetTerm(), m.Range, hard.GetVote())
	case t == raftpb.MsgAppResp && !d.hasDurableEntry(m.Range, m.Raft.GetIndex(), 0 /* any term */):
		r.world.violate("durable before sent", "%s acknowledges entries of %s up to index %d, which is not on disk",
			p.node.id, m.Range, m.Raft.GetIndex())
	}
}

// createdBySplit reports whether a message comes from a replica that was created by a split and is not durable yet.
// After a crash the split would create it again. Everything else in the message must be durable.
func (r *rules) createdBySplit(eng *engine.Mem, m *raftgroup.Message) bool {
	raw, err := eng.Get(keys.RaftReplicaID(m.Range))
	return m.Range >= firstSplitRange && err == nil && decodeUint64(raw) == uint64(m.FromReplica)
}

// hasDurableEntry reports whether a log entry would survive a crash now. If term is not 0, the entry must have that
// term. An entry that was durably truncated counts as surviving.
func (d *mapDisk) hasDurableEntry(id base.RangeID, index, term uint64) bool {
	if raw, err := d.eng.GetSynced(keys.RaftTruncated(id)); index == 0 ||
		err == nil && len(raw) >= 8 && decodeUint64(raw) >= index {
		return true
	}
	if raw, err := d.eng.GetSynced(keys.RaftLogEntry(id, index)); err == nil {
		e := &raftpb.Entry{}
		return proto.Unmarshal(raw, e) == nil && (term == 0 || e.GetTerm() == term)
	}
	logged := d.termInSegments(rangeIndex{id, index})
	return logged != 0 && (term == 0 || logged == term)
}

func decodeUint64(b []byte) (v uint64) {
	for _, c := range b[:8] {
		v = v<<8 | uint64(c)
	}
	return v
}

// checkApply checks that all replicas apply the same entry at an index and, while the replicas of the range are stable,
// that a majority has the entry on disk.
func (r *rules) checkApply(p *process, a *raftgroup.Apply) {
	for _, e := range a.Entries {
		at := rangeIndex{a.Range, e.GetIndex()}
		sum := entrySum{e.GetTerm(), xxhash.Sum64(e.GetData())}
		r.world.hashEvent(noteApply, uint64(p.node.id), uint64(a.Range), e.GetIndex(), sum.term, sum.sum)
		if old, ok := r.entries[at]; !ok {
			r.entries[at] = sum
			r.committed[a.Range] = max(r.committed[a.Range], at.index)
			r.checkQuorumDurable(p, a.Range, e)
			r.checkAppliedOnce(a.Range, e)
		} else if old != sum {
			r.world.violate("logs match",
				"%s applies at index %d of %s an entry of term %d that differs from another replica's, of term %d",
				p.node.id, at.index, a.Range, sum.term, old.term)
		}
	}
	r.world.result.Seen["entries applied"] += len(a.Entries)
}

// checkAppliedOnce checks that a retry does not apply a put twice. Puts have unique values; deletions and compactions
// may be identical.
func (r *rules) checkAppliedOnce(id base.RangeID, e *raftpb.Entry) {
	if e.GetType() != raftpb.EntryNormal {
		return
	}
	commands := raftgroup.DecodeCommands(nil, e.GetData())
	if len(commands) > 1 {
		r.world.count("entries with several commands")
	}
	for i, c := range commands {
		r.recordCommand(id, e, int64(i), c.Data)
	}
}

// positionsPerEntry is the number of positions reserved for each log entry, so that each of its commands has a distinct
// position.
const positionsPerEntry = 1 << 12

// recordCommand records the n-th command of an entry.
func (r *rules) recordCommand(id base.RangeID, e *raftpb.Entry, n int64, command []byte) {
	at := rangeData{id, xxhash.Sum64(command)}
	keyspaceKey := keyspaceData{r.world.byID[id].keyspace, at.sum}
	place := r.offset[id] + int64(e.GetIndex())
	// If a command is in the log several times, only the last occurrence had an effect.
	r.positions[keyspaceKey] = max(place*positionsPerEntry+n, r.positions[keyspaceKey])
	cmd := &kvpb.Command{}
	if proto.Unmarshal(command, cmd) != nil {
		return
	}
	if s := cmd.GetSplit(); s != nil {
		r.offset[base.RangeID(s.RightRangeId)] = place - apply.InitialIndex
	}
	if m := cmd.GetMerge(); m != nil {
		// Positions after a merge follow all positions of the right range. A refused merge leaves a gap.
		right := base.RangeID(m.Right.Descriptor_.RangeId)
		r.offset[id] = max(r.offset[id], r.offset[right]+int64(r.committed[right])-int64(e.GetIndex()))
	}
	if cmd.GetPut() == nil {
		return
	}
	if first, ok := r.puts[at]; ok && !r.refused[at.sum] {
		r.world.violate("proposals applied once", "%s applied a put at index %d, and again at index %d",
			id, first, e.GetIndex())
	}
	r.puts[at] = e.GetIndex()
}

// stableFor is the time that the replicas of a range must have been unchanged for checkQuorumDurable.
const stableFor = 2 * time.Second

// checkQuorumDurable checks that a majority of the voters has a committed entry on disk.
func (r *rules) checkQuorumDurable(p *process, id base.RangeID, e *raftpb.Entry) {
	if m := r.replicaChanges[id]; m.generation > 1 && r.world.now-m.changedAt < stableFor || r.world.merged[id] {
		return // replicas that were just removed or subsumed may have deleted their logs
	}
	st, ok := p.driver.Status(id)
	if !ok || st.Descriptor == nil || st.Descriptor.Generation < r.replicaChanges[id].generation {
		return // a node that lags behind has an older descriptor
	}
	// In etcd's Raft, a change takes effect on each replica when it is applied there. A leader with a slow disk may
	// therefore still commit with the former voters, whose majority overlaps every majority of the new ones.
	inForce := cmp.Or(r.replicaChanges[id].atLeader, st.Descriptor)
	have, voters, ok := r.durableCopies(inForce, id, e)
	if ok && have <= voters/2 && st.Descriptor.Generation > r.replicaChanges[id].generation {
		// A leader that applies a change at once commits what a majority of the new voters has. It hands out those
		// entries before it reports the change.
		have, voters, ok = r.durableCopies(st.Descriptor, id, e)
	}
	if !ok {
		return
	}
	r.world.count("commits checked against the disks")
	if have <= voters/2 {
		r.world.violate("committed entries are durable",
			"%s applies entry %d/%d of %s, but only %d of %d voters have it on disk",
			p.node.id, e.GetTerm(), e.GetIndex(), id, have, voters)
	}
}

// durableCopies counts the voters of d, and those of them that have e on disk. It returns false if d is a joint
// configuration, or if the disk of a voter cannot be inspected.
func (r *rules) durableCopies(d *metapb.RangeDescriptor, id base.RangeID, e *raftpb.Entry) (have, voters int, ok bool) {
	if desc.Joint(d) {
		return 0, 0, false
	}
	for _, rep := range d.Replicas {
		if rep.Role != metapb.ReplicaRole_REPLICA_ROLE_VOTER {
			continue
		}
		voters++
		n := r.world.node(base.NodeID(rep.NodeId))
		if n == nil {
			return 0, 0, false
		}
		disk, ok := n.disk.(*mapDisk)
		if !ok {
			return 0, 0, false
		}
		if disk.hasDurableEntry(id, e.GetIndex(), e.GetTerm()) {
			have++
		}
	}
	return have, voters, true
}

// Checksums are compared at one applied index in checksumEvery. All replicas choose the same indexes.
const checksumEvery = 8

// checkReplicas compares the replicas of a node with others that had the same applied index.
func (r *rules) checkReplicas(p *process) {
	r.tiling.checkNode(p)
	for _, id := range p.store.Ranges() {
		v := p.store.View(id)
		if mix(v.AppliedIndex^uint64(id)<<32)%checksumEvery == 0 {
			r.compareChecksum(p.node, p.eng, id)
		}
	}
}

// compareChecksum compares the checksum of a replica with that of another at the same applied index.
func (r *rules) compareChecksum(n *node, reader engine.Reader, id base.RangeID) {
	v, err := apply.ReadView(reader, id)
	if err != nil {
		r.world.violate("replicas are identical", "%s: read %s: %v", n.id, id, err)
		return
	}
	sum, err := apply.Checksum(reader, &v)
	if err != nil {
		r.world.violate("replicas are identical", "%s: checksum of %s: %v", n.id, id, err)
		return
	}
	at := rangeIndex{id, v.AppliedIndex}
	r.world.hashEvent(noteChecksum, uint64(n.id), uint64(id), v.AppliedIndex, sum)
	if want, ok := r.checksums[at]; !ok {
		r.checksums[at] = sum
	} else if want != sum {
		r.world.violate("replicas are identical", "%s: checksum at index %d of %s differs from another replica's",
			n.id, v.AppliedIndex, id)
	} else {
		r.world.count("checksums compared")
	}
}

// sortedKeys returns the sorted keys of a map. Runs must not depend on the iteration order of maps.
func sortedKeys[K interface{ ~uint64 | ~int | ~string }, V any](m map[K]V) []K {
	out := make([]K, 0, len(m))
	for k := range m {
		out = append(out, k)
	}
	slices.Sort(out)
	return out
}
