// Package wal reads the write-ahead log of an etcd member, and rewrites it for a recovery or for new addresses.
//
// etcd reveals the end of its log through no API, and answers no request after a start without a quorum. Its flag
// --force-new-cluster discards the entries that the member does not know to be committed, and keeps the ID of the
// cluster. etcd's own package for this format is part of the module of its server, which every user of Cairn would then
// have to require. The format is the same in etcd 3.4 and 3.6.
package wal

import (
	"bufio"
	"errors"
	"hash/crc32"
	"io"
	"math"
	"os"
	"path/filepath"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// Summary describes a log. The zero value stands for a log that does not exist.
type Summary struct {
	Member              uint64 // etcd's ID of the member that owns the log
	LastIndex, LastTerm uint64 // of the last entry, or of a later snapshot
}

// Tail follows the end of a log while etcd appends to it. The zero value is ready for use. It is not safe for
// concurrent use.
type Tail struct {
	summary Summary
	file    string // the segment with the last record that was read
	offset  int64  // of that record
	last    record // without its data
}

// Read returns the summary of the log in the directory "member" of etcd. It reads only the records that were added
// since the previous call, unless the log has been replaced. The log ends before a record that is torn or damaged.
func (t *Tail) Read(dir string) (Summary, error) {
	files, err := segments(filepath.Join(dir, logDir))
	if err != nil {
		return t.summary, err
	}
	if !t.isIntact() {
		*t = Tail{}
	}
	for i, file := range files {
		isNeeded := i >= len(files)-2 // the last segment may have no entry yet
		if file == t.file || file > t.file && isNeeded {
			if err := t.readSegment(file); err != nil {
				return t.summary, err
			}
		}
	}
	return t.summary, nil
}

// isIntact reports whether the last record that was read is still in its place.
func (t *Tail) isIntact() bool {
	f, err := os.Open(t.file)
	if err != nil {
		return false
	}
	defer f.Close()
	r, err := readRecord(io.NewSectionReader(f, t.offset, math.MaxInt64))
	return err == nil && r.crc == t.last.crc && r.size == t.last.size
}

func (t *Tail) readSegment(file string) error {
	f, err := os.Open(file)
	if err != nil {
		return err
	}
	defer f.Close()
	var offset int64
	if file == t.file {
		offset = t.offset + t.last.size
	}
	d := decoder{in: bufio.NewReader(io.NewSectionReader(f, offset, math.MaxInt64)), crc: t.last.crc}
	for {
		r, err := d.next()
		if err == nil {
			err = t.summary.add(r)
		}
		if errors.Is(err, io.EOF) || errors.Is(err, errDamaged) {
			return nil
		} else if err != nil {
			return err
		}
		r.data = nil
		t.file, t.offset, t.last = file, offset, r
		offset += r.size
	}
}

// add extends the summary by the next record.
func (s *Summary) add(r record) error {
	switch r.kind {
	case kindMetadata:
		var m pb.Metadata
		if proto.Unmarshal(r.data, &m) != nil {
			return errDamaged
		}
		s.Member = m.GetNodeID()
	case kindEntry: // it replaces all entries from its index on
		var e raftpb.Entry
		if proto.Unmarshal(r.data, &e) != nil {
			return errDamaged
		}
		s.LastIndex, s.LastTerm = e.GetIndex(), e.GetTerm()
	case kindSnapshot:
		const indexField, termField = 1, 2
		m, err := parseMessage(r.data)
		if err != nil {
			return err
		}
		if m.numbers[indexField] > s.LastIndex {
			s.LastIndex, s.LastTerm = m.numbers[indexField], m.numbers[termField]
		}
	}
	return nil
}

// The directories in which etcd keeps its log, and its snapshots together with its database.
const logDir, snapDir = "wal", "snap"

const (
	databaseFile = snapDir + "/db"
	// lockTimeout limits the wait for the lock of the database, which only a running etcd holds.
	lockTimeout = time.Second
)

// The fields of etcd's snappb.Snapshot, which is the content of a snapshot's file.
const snapshotCRCField, snapshotDataField = 1, 2

// forEachSnapshot reads the snapshots of a member. Like etcd, it skips a damaged one.
func forEachSnapshot(dir string, f func(file string, s *raftpb.Snapshot) error) error {
	files, err := filesWithSuffix(filepath.Join(dir, snapDir), ".snap")
	if err != nil {
		return err
	}
	for _, file := range files {
		content, err := os.ReadFile(file)
		if err != nil {
			return err
		}
		m, err := parseMessage(content)
		data, s := m.bytes[snapshotDataField], new(raftpb.Snapshot)
		isIntact := err == nil && uint64(crc32.Checksum(data, castagnoli)) == m.numbers[snapshotCRCField]
		if !isIntact || proto.Unmarshal(data, s) != nil {
			continue
		}
		if err := f(file, s); err != nil {
			return err
		}
	}
	return nil
}

// segments returns the files of a log, from the oldest to the newest.
func segments(dir string) ([]string, error) { return filesWithSuffix(dir, ".wal") }

func filesWithSuffix(dir, suffix string) (files []string, _ error) {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}
	for _, e := range entries {
		if strings.HasSuffix(e.Name(), suffix) {
			files = append(files, filepath.Join(dir, e.Name()))
		}
	}
	return files, err
}
