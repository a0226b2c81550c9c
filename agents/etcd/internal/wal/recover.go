package wal

import (
	"bufio"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Founder is the only member of a new cluster. Its JSON form is the one that etcd expects in a change of members.
type Founder struct {
	Cluster  uint64   `json:"-"`
	ID       uint64   `json:"id"`
	Name     string   `json:"name"`
	PeerURLs []string `json:"peerURLs"`
}

// lockTimeout limits the wait for the lock of etcd's database, which only a running etcd holds.
const lockTimeout = time.Second

// Recover makes the log of a stopped member that of the founder of a new cluster. dir is etcd's directory "member".
//
// The new log has all entries of the former one, followed by entries that add the founder and remove all other members.
// All of them are committed. The members of the former cluster cannot reach the founder, because etcd refuses the
// messages of another cluster.
//
// Recover does nothing if the log belongs to the founder already, and continues after a crash. Meanwhile it needs the
// space for a second copy of the log.
func Recover(dir string, f Founder) error {
	log := filepath.Join(dir, logDir)
	next, former := log+datadir.ScratchSuffix, log+datadir.OldSuffix
	if err := Repair(dir); err != nil {
		return err
	}
	summary, err := new(Tail).Read(dir)
	switch {
	case err != nil:
		return err
	case summary.LastIndex == 0:
		return fmt.Errorf("%s has no entries", log)
	case summary.Member == f.ID:
		return datadir.RemoveScratch(former)
	}
	if err := errors.Join(datadir.RemoveScratch(former), datadir.RemoveScratch(next), disk.MkdirAll(next)); err != nil {
		return err
	}
	if err := rewrite(dir, next, f); err != nil {
		return err
	}
	if err := rename(log, former); err != nil {
		return err
	}
	if err := rename(next, log); err != nil {
		return err
	}
	return datadir.RemoveScratch(former)
}

// Repair puts the former log back if Recover was interrupted between its two renames. Until then, there is no log.
func Repair(dir string) error {
	log := filepath.Join(dir, logDir)
	if disk.Exists(log) || !disk.Exists(log+datadir.OldSuffix) {
		return nil
	}
	return rename(log+datadir.OldSuffix, log)
}

func rename(from, to string) error {
	if err := os.Rename(from, to); err != nil {
		return err
	}
	return disk.SyncDir(filepath.Dir(to))
}

// rewriter copies a log, and collects what it needs for the entries at the end.
type rewriter struct {
	founder Founder
	applied uint64 // the index of the last entry that the database has applied
	encoder encoder

	summary Summary
	term    uint64          // the highest one in a hard state
	members map[uint64]bool // all that the cluster may have; etcd ignores the removal of one that it lacks
}

// rewrite writes the new log to the directory next, durably.
func rewrite(dir, next string, f Founder) error {
	applied, err := appliedIndex(filepath.Join(dir, snapDir, "db"))
	if err != nil {
		return err
	}
	w := rewriter{founder: f, applied: applied, members: map[uint64]bool{}}
	if err := w.readSnapshots(filepath.Join(dir, snapDir)); err != nil {
		return err
	}
	files, err := segments(filepath.Join(dir, logDir))
	if err != nil {
		return err
	}
	for i, file := range files {
		if err := w.copySegment(file, filepath.Join(next, filepath.Base(file)), i == len(files)-1); err != nil {
			return fmt.Errorf("%s: %w", file, err)
		}
	}
	return disk.SyncDir(next)
}

func appliedIndex(file string) (index uint64, _ error) {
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

// readSnapshots collects the members in the snapshots. Like etcd, it skips a damaged one.
func (w *rewriter) readSnapshots(dir string) error {
	const snapshotField = 2 // of etcd's snappb.Snapshot
	files, err := filesWithSuffix(dir, ".snap")
	if err != nil {
		return err
	}
	for _, file := range files {
		data, err := os.ReadFile(file)
		if err != nil {
			return err
		}
		var s raftpb.Snapshot
		if m, err := parseMessage(data); err != nil || proto.Unmarshal(m.bytes[snapshotField], &s) != nil {
			continue
		}
		conf := s.GetMetadata().GetConfState()
		for _, id := range slices.Concat(conf.GetVoters(), conf.GetLearners()) {
			w.members[id] = true
		}
	}
	return nil
}

func (w *rewriter) copySegment(from, to string, isLast bool) error {
	in, err := os.Open(from)
	if err != nil {
		return err
	}
	defer in.Close()
	out, err := os.OpenFile(to, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	buffer := bufio.NewWriter(out)
	w.encoder.out = buffer
	err = w.copyRecords(&decoder{in: bufio.NewReader(in)})
	if isLast && (err == nil || errors.Is(err, errDamaged)) { // a crash may have torn the last write
		err = w.finish()
	}
	return errors.Join(err, buffer.Flush(), out.Sync(), out.Close())
}

func (w *rewriter) copyRecords(d *decoder) error {
	for {
		r, err := d.next()
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		if err := errors.Join(w.summary.add(r), w.observe(r)); err != nil {
			return err
		}
		if r.kind == kindMetadata {
			err = w.writeMessage(r.kind, &pb.Metadata{NodeID: &w.founder.ID, ClusterID: &w.founder.Cluster})
		} else {
			err = w.encoder.write(r.kind, r.data)
		}
		if err != nil {
			return err
		}
	}
}

// observe collects the terms and the members that a record mentions.
func (w *rewriter) observe(r record) error {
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
// to remove its last voter.
func (w *rewriter) finish() error {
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
		if err := w.writeMessage(kindEntry, e); err != nil {
			return err
		}
	}
	return w.writeMessage(kindHardState, &raftpb.HardState{Term: &term, Commit: &index})
}

func (w *rewriter) writeMessage(kind uint64, m proto.Message) error {
	data, err := proto.Marshal(m)
	if err != nil {
		return err
	}
	return w.encoder.write(kind, data)
}
