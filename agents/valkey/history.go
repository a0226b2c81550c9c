package valkey

import (
	"slices"

	"github.com/cairndb/cairn/shard"
)

// Positions
//
// Valkey names a position by a replication ID and an offset. Each promotion starts a new ID, and the offsets continue.
// A replica adopts the ID of its primary as soon as it connects, whatever it still lacks. So the ID alone does not
// prove that the replica has any record of that primary's epoch, and the agent must know where each ID has started:
//
//	ID a, epoch 3   0 ------- 100 --- 120     writes that only the former primary has
//	ID b, epoch 5              |----------- 150
//
// A replica with ID b at offset 90 has the position (3, 90). At offset 101, it has (5, 101).

// branch is the part of the replication stream that one leader has written.
type branch struct {
	ID    string      `json:"id"`
	Epoch shard.Epoch `json:"epoch"`
	Start uint64      `json:"start"` // the leader's offset at its promotion
	// After is the leader's position at its promotion. Its offset differs from Start if the leader had loaded a file
	// without a position. After is then an estimate, and each replica needs a full copy.
	After shard.Position `json:"after"`
}

// history is a set of branches, in the order in which the copy has learned of them.
type history []branch

// positionOf returns the position of a server. It returns false if the history does not explain the server's ID.
func (h history) positionOf(i info) (shard.Position, bool) {
	id := i["master_replid"]
	if _, ok := h.withID(id); !ok && i.offset() < i.number("second_repl_offset") {
		id = i["master_replid2"] // an agent was killed in the middle of a promotion
	}
	return h.positionAt(id, i.offset())
}

// positionAt returns the position of an offset in the stream with an ID.
func (h history) positionAt(id string, offset uint64) (shard.Position, bool) {
	b, ok := h.withID(id)
	for ok && offset < b.Start {
		b, ok = h.parentOf(b)
	}
	switch {
	case !ok:
		return shard.Position{}, false
	case offset == b.Start:
		return b.After, true
	}
	return shard.Position{Epoch: b.Epoch, Offset: offset}, true
}

// ancestry returns the branches that lead up to a position, oldest first. It keeps only the last maxBranches.
func (h history) ancestry(p shard.Position) (line history) {
	b, ok := h.withEpoch(p.Epoch)
	for ok && len(line) < maxBranches {
		line = append(line, b)
		b, ok = h.parentOf(b)
	}
	slices.Reverse(line)
	return line
}

// includes reports whether a leader is known to have all records up to a position. h is the leader's ancestry, and ends
// with its own branch.
func (h history) includes(p shard.Position) bool {
	if p == (shard.Position{}) || len(h) > 0 && p.Epoch == h[len(h)-1].Epoch {
		return true
	}
	for _, b := range slices.Backward(h) {
		if b.Start != b.After.Offset { // After is only an estimate, so the leader may lack any earlier record
			return false
		}
		if b.After.Epoch == p.Epoch {
			return p.Offset <= b.After.Offset
		}
	}
	return false
}

// extend returns the ancestry of a copy's position, followed by further branches.
func (h history) extend(at shard.Position, more ...branch) history {
	// The server may have adopted the ID of a later branch, and is then placed by all branches in between.
	kept := slices.Concat(h.ancestry(at), h[max(0, len(h)-maxBranches):], more)
	var all history
	for _, b := range slices.Backward(kept) {
		if _, seen := all.withID(b.ID); !seen {
			all = append(all, b)
		}
	}
	slices.Reverse(all)
	return all
}

func (h history) withID(id string) (branch, bool) {
	return h.last(func(b branch) bool { return b.ID == id })
}

func (h history) withEpoch(e shard.Epoch) (branch, bool) {
	return h.last(func(b branch) bool { return b.Epoch == e })
}

func (h history) parentOf(child branch) (branch, bool) {
	if child.After.Epoch >= child.Epoch { // damaged input must not cause a cycle
		return branch{}, false
	}
	return h.withEpoch(child.After.Epoch)
}

func (h history) last(matches func(branch) bool) (branch, bool) {
	for _, b := range slices.Backward(h) {
		if matches(b) {
			return b, true
		}
	}
	return branch{}, false
}
