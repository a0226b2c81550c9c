package wal

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"runtime/debug"
	"slices"

	"go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// Founder is the only member of a new cluster. Its JSON form is the one that etcd expects in a change of members.
type Founder struct {
	Cluster  uint64   `json:"-"`
	ID       uint64   `json:"id"`
	Name     string   `json:"name"`
	PeerURLs []string `json:"peerURLs"`
}

// Recover makes the log of a stopped member that of the founder of a new cluster. dir is etcd's directory "member".
//
// The new log has all entries of the former one, followed by entries that add the founder and remove all other members.
// All of them are committed. The members of the former cluster cannot reach the founder, because etcd refuses the
// messages of another cluster.
//
// Recover does nothing if the log belongs to the founder already, and continues after a crash. Meanwhile it needs the
// space for a second copy of the log.
func Recover(dir string, f Founder) error {
	if err := Repair(dir); err != nil {
		return err
	}
	summary, err := new(Tail).Read(dir)
	switch {
	case err != nil:
		return err
	case summary.LastIndex == 0:
		return fmt.Errorf("%s has no entries", filepath.Join(dir, logDir))
	case summary.Member == f.ID:
		return nil
	}
	applied, err := appliedIndex(filepath.Join(dir, databaseFile))
	if err != nil {
		return err
	}
	w := recovery{founder: f, applied: applied, members: map[uint64]bool{}}
	if err := forEachSnapshot(dir, w.observeSnapshot); err != nil {
		return err
	}
	return replaceLog(dir, &w)
}

// recovery is the editor of Recover. It collects what it needs for the entries at the end.
type recovery struct {
	founder Founder
	applied uint64 // the index of the last entry that the database has applied

	summary Summary
	term    uint64          // the highest one in a hard state
	members map[uint64]bool // all that the cluster may have; etcd ignores the removal of one that it lacks
}

func appliedIndex(file string) (index uint64, err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() { // bbolt panics at a damaged page, which must not end the other members of the machine
		if cause := recover(); cause != nil {
			err = fmt.Errorf("%s is damaged: %v", file, cause)
		}
	}()
	db, err := bbolt.Open(file, 0, &bbolt.Options{ReadOnly: true, Timeout: lockTimeout})
	if err != nil {
		return 0, fmt.Errorf("%s: %w", file, err)
	}
	defer db.Close()
	err = db.View(func(tx *bbolt.Tx) error {
		if meta := tx.Bucket([]byte("meta")); meta != nil {
			_, _ = binary.Decode(meta.Get([]byte("consistent_index")), binary.BigEndian, &index) // 0 if it is missing
		}
		return nil
	})
	return index, err
}

func (w *recovery) observeSnapshot(_ string, s *raftpb.Snapshot) error {
	conf := s.GetMetadata().GetConfState()
	for _, id := range slices.Concat(conf.GetVoters(), conf.GetLearners()) {
		w.members[id] = true
	}
	return nil
}

func (w *recovery) edit(r record) ([]byte, error) {
	if r.kind == kindMetadata {
		return proto.Marshal(&pb.Metadata{NodeID: &w.founder.ID, ClusterID: &w.founder.Cluster})
	}
	return r.data, errors.Join(w.summary.add(r), w.observe(r))
}

// observe collects the terms and the members that a record mentions.
func (w *recovery) observe(r record) error {
	switch r.kind {
	case kindHardState:
		var state raftpb.HardState
		err := proto.Unmarshal(r.data, &state)
		w.term = max(w.term, state.GetTerm())
		return err
	case kindEntry:
		var e raftpb.Entry
		if err := proto.Unmarshal(r.data, &e); err != nil || e.GetType() != raftpb.EntryType_EntryConfChange {
			return err
		}
		var change raftpb.ConfChange
		err := proto.Unmarshal(e.Data, &change)
		w.members[change.GetNodeId()] = true
		return err
	}
	return nil
}

// finish appends the changes of the members, and commits the whole log. The founder comes first, because Raft refuses
// to remove its last voter. A torn record is no obstacle, because a crash may have interrupted the last write.
func (w *recovery) finish(out *encoder, _ bool) error {
	index, term := w.summary.LastIndex, max(w.term, w.summary.LastTerm)+1
	if w.applied > index { // etcd would skip the next entries, and later members would miss the lost ones
		return fmt.Errorf("the log ends at entry %d, but the database has applied entry %d", index, w.applied)
	}
	founder, err := json.Marshal(w.founder)
	if err != nil {
		return err
	}
	changes := []*raftpb.ConfChange{
		{Type: raftpb.ConfChangeType_ConfChangeAddNode.Enum(), NodeId: &w.founder.ID, Context: founder},
	}
	for _, id := range slices.Sorted(maps.Keys(w.members)) {
		changes = append(changes, &raftpb.ConfChange{
			Type:   raftpb.ConfChangeType_ConfChangeRemoveNode.Enum(),
			NodeId: &id,
		})
	}
	for _, change := range changes {
		index++
		data, err := proto.Marshal(change)
		if err != nil {
			return err
		}
		e := &raftpb.Entry{Type: raftpb.EntryType_EntryConfChange.Enum(), Index: &index, Term: &term, Data: data}
		if err := out.writeMessage(kindEntry, e); err != nil {
			return err
		}
	}
	return out.writeMessage(kindHardState, &raftpb.HardState{Term: &term, Commit: &index})
}
