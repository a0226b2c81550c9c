package raftprobe

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/shard"
)

// A member stores everything in one file of records. Each record is synced before the next one is written, so a crash
// can tear only the last one. A record is a length, a checksum, and a raftpb.Message in which Term, Vote and Commit are
// the hard state, and Context is a header in JSON. Each part is optional.

const frameBytes = 8 // the length and the checksum

// header is what a member stores besides the state of Raft.
type header struct {
	shard.Identity
	Mode       shard.StartMode
	Endpoints  map[uint64]string // the last known ones, by member
	Stamp      shard.Stamp
	RolledBack bool // Start has had a later stamp
}

// stored is the content of a log.
type stored struct {
	header
	path    string
	memory  *raft.MemoryStorage
	bytes   int64 // of the valid records
	damaged bool  // a record is invalid that is not the last one
}

// firstRecord returns the record with which a member starts. former is the log that a recovery continues, or empty.
func firstRecord(args shard.RaftMember, former *stored) *raftpb.Message {
	record := &raftpb.Message{Context: header{Identity: args.Identity, Mode: args.Mode}.encode()}
	if args.Mode == shard.Join {
		return record
	}
	all, index, term := items{}, uint64(1), uint64(1)
	if former.memory != nil {
		hard, _, _ := former.memory.InitialState() // never fails
		all, index, term = former.replay(), former.lastIndex()+1, hard.GetTerm()+1
	}
	config := &raftpb.ConfState{}
	for _, p := range args.Voters {
		config.Voters = append(config.Voters, p.Member)
	}
	record.Term, record.Vote, record.Commit = &term, new(uint64(0)), &index
	record.Snapshot = all.snapshot(index, term, config)
	return record
}

// createLog atomically replaces a log by one with a single record.
func createLog(path string, first *raftpb.Message) error {
	if err := writeSynced(path+".new", frame(first)); err != nil {
		return err
	}
	if err := os.Rename(path+".new", path); err != nil {
		return err
	}
	return syncDir(filepath.Dir(path))
}

// readLog reads a log up to its first invalid record.
func readLog(path string) (*stored, error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	s := &stored{path: path, memory: raft.NewMemoryStorage()}
	for len(data) > 0 {
		record, rest := unframe(data)
		if record == nil {
			next, _ := unframe(rest)
			s.damaged = next != nil
			break
		}
		if err := s.remember(record); err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
		s.bytes += int64(len(data) - len(rest))
		data = rest
	}
	if s.bytes == 0 {
		return nil, fmt.Errorf("%s has no identity", path)
	}
	return s, nil
}

// append stores a record durably. After an error, it may be called again.
func (s *stored) append(record *raftpb.Message) error {
	f, err := os.OpenFile(s.path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	data := frame(record)
	if err = f.Truncate(s.bytes); err == nil { // a torn record may follow
		_, err = f.WriteAt(data, s.bytes)
	}
	if err := errors.Join(err, f.Sync(), f.Close()); err != nil {
		return err
	}
	s.bytes += int64(len(data))
	return s.remember(record)
}

// remember applies a record to the copy of the log in memory.
func (s *stored) remember(record *raftpb.Message) (err error) {
	if record.Context != nil {
		err = json.Unmarshal(record.Context, &s.header)
	}
	if record.Snapshot != nil {
		err = errors.Join(err, s.memory.ApplySnapshot(record.Snapshot))
	}
	if record.Term != nil {
		hard := &raftpb.HardState{Term: record.Term, Vote: record.Vote, Commit: record.Commit}
		err = errors.Join(err, s.memory.SetHardState(hard))
	}
	return errors.Join(err, s.memory.Append(record.Entries))
}

// replay returns the items after all entries, including those that are not committed.
func (s *stored) replay() items {
	snapshot, _ := s.memory.Snapshot() // never fails
	all := decodeItems(snapshot.GetData())
	first, last := snapshot.GetMetadata().GetIndex()+1, s.lastIndex()
	if first > last {
		return all
	}
	entries, err := s.memory.Entries(first, last+1, maxBatchBytes)
	must(err)
	for _, e := range entries {
		if e.GetType() == raftpb.EntryNormal && len(e.Data) > 0 {
			all.execute(e)
		}
	}
	return all
}

func (s *stored) lastIndex() uint64 {
	index, _ := s.memory.LastIndex() // never fails
	return index
}

func (h header) encode() []byte {
	text, err := json.Marshal(h)
	must(err)
	return text
}

func frame(m proto.Message) []byte {
	payload := encode(m)
	out := binary.BigEndian.AppendUint32(nil, uint32(len(payload)))
	out = binary.BigEndian.AppendUint32(out, crc32.ChecksumIEEE(payload))
	return append(out, payload...)
}

// unframe returns the first record of data, or nil if that is invalid, and the data after it.
func unframe(data []byte) (_ *raftpb.Message, rest []byte) {
	if len(data) < frameBytes {
		return nil, nil
	}
	length, checksum := int(binary.BigEndian.Uint32(data)), binary.BigEndian.Uint32(data[4:])
	if length == 0 || length > len(data)-frameBytes {
		return nil, nil
	}
	payload, rest, record := data[frameBytes:][:length], data[frameBytes+length:], &raftpb.Message{}
	if crc32.ChecksumIEEE(payload) != checksum || proto.Unmarshal(payload, record) != nil {
		return nil, rest
	}
	return record, rest
}

func writeSynced(path string, data []byte) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	_, err = f.Write(data)
	return errors.Join(err, f.Sync(), f.Close())
}

// makeDir durably creates a directory and its parents.
func makeDir(dir string) error {
	if _, err := os.Stat(filepath.Dir(dir)); err != nil {
		if err := makeDir(filepath.Dir(dir)); err != nil {
			return err
		}
	}
	return errors.Join(os.MkdirAll(dir, 0o755), syncDir(filepath.Dir(dir)))
}

func syncDir(dir string) error {
	f, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), f.Close())
}

func encode(m proto.Message) []byte {
	data, err := proto.Marshal(m)
	must(err)
	return data
}

// must panics after an error that only a bug can cause.
func must(err error) {
	if err != nil {
		panic(err)
	}
}
