package wal

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/shard/supervisor/datadir"
)

// The tests of agents/etcd read the logs of a real etcd, and run it on recovered ones.

// member writes the files of a member with the ID 7.
type member struct {
	*testing.T
	dir, segment string
	encoder      encoder
}

func newMember(t *testing.T, applied byte) *member {
	m := &member{T: t, dir: t.TempDir()}
	m.must(errors.Join(os.Mkdir(m.path(logDir), 0o700), os.Mkdir(m.path(snapDir), 0o700)))
	db, err := bbolt.Open(m.path("snap/db"), 0o600, &bbolt.Options{NoSync: true})
	m.must(err)
	m.must(db.Update(func(tx *bbolt.Tx) error {
		meta, err := tx.CreateBucket([]byte("meta"))
		m.must(err)
		return meta.Put([]byte("consistent_index"), []byte{7: applied})
	}))
	m.must(db.Close())
	m.cut("0.wal")
	return m
}

func (m *member) path(name string) string { return filepath.Join(m.dir, name) }

func (m *member) must(err error) {
	m.Helper()
	if err != nil {
		m.Fatal(err)
	}
}

// cut starts a segment.
func (m *member) cut(name string) {
	m.segment = m.path(logDir + "/" + name)
	f, err := os.Create(m.segment)
	m.must(err)
	m.Cleanup(func() { _ = f.Close() })
	m.encoder.out = f
	m.must(m.encoder.write(kindChecksum, nil /* data */))
	m.write(kindMetadata, &pb.Metadata{NodeID: proto.Uint64(7)})
}

func (m *member) write(kind uint64, msg proto.Message) { m.must(m.encoder.writeMessage(kind, msg)) }

func (m *member) append(index, term uint64) {
	m.write(kindEntry, &raftpb.Entry{Index: &index, Term: &term, Data: []byte("value")})
}

func (m *member) want(tail *Tail, want Summary) {
	m.Helper()
	if got, err := tail.Read(m.dir); got != want || err != nil {
		m.Fatalf("got %+v and the error %v, want %+v", got, err, want)
	}
}

func TestTailFollowsLog(t *testing.T) {
	m, tail := newMember(t, 0 /* applied */), new(Tail)
	m.append(1, 1)
	m.append(2, 1)
	m.want(tail, Summary{7, 2, 1})
	older, err := os.ReadFile(m.segment)
	m.must(err)

	m.append(3, 1)
	m.append(2, 2) // a new leader has replaced two entries
	m.want(tail, Summary{7, 2, 2})
	m.cut("1.wal")
	m.want(tail, Summary{7, 2, 2})
	m.want(new(Tail), Summary{7, 2, 2})

	m.append(3, 2)
	whole, err := os.ReadFile(m.segment)
	m.must(errors.Join(err, os.WriteFile(m.segment, bytes.Replace(whole, []byte("value"), make([]byte, 5), 1), 0o600)))
	m.want(tail, Summary{7, 2, 2}) // etcd is still writing the record
	m.must(os.WriteFile(m.segment, whole, 0o600))
	m.want(tail, Summary{7, 3, 2})

	m.must(errors.Join(os.Remove(m.segment), os.WriteFile(m.path("wal/0.wal"), older, 0o600)))
	m.want(tail, Summary{7, 2, 1})
	m.must(os.RemoveAll(m.path(logDir)))
	m.want(tail, Summary{})
}

func TestRecoverHappensOnceWhereverItCrashes(t *testing.T) {
	const next, former = logDir + datadir.ScratchSuffix, logDir + datadir.OldSuffix
	founder := Founder{Cluster: 8, ID: 9}
	for name, crash := range map[string]func(*member) error{
		"before the start": func(*member) error { return nil },
		"in the copy": func(m *member) error {
			return errors.Join(os.Mkdir(m.path(next), 0o700), os.WriteFile(m.path(next+"/0.wal"), []byte("x"), 0o600))
		},
		"between the renames": func(m *member) error {
			m.must(os.CopyFS(m.path(next), os.DirFS(m.path(logDir))))
			return os.Rename(m.path(logDir), m.path(former))
		},
		"after the renames": func(m *member) error {
			return errors.Join(Recover(m.dir, founder), os.Mkdir(m.path(former), 0o700))
		},
	} {
		t.Run(name, func(t *testing.T) {
			m := newMember(t, 2 /* applied */)
			m.append(1, 3)
			m.cut("1.wal")
			m.append(2, 3)
			m.must(crash(m))
			m.must(Recover(m.dir, founder))
			m.want(new(Tail), Summary{9, 3, 4})
			if left, _ := filepath.Glob(m.path("wal?*")); len(left) > 0 {
				t.Errorf("got the leftovers %q, want none", left)
			}
		})
	}
}

func TestRecoverRefusesLogThatEndsBeforeDatabase(t *testing.T) {
	m := newMember(t, 5 /* applied */)
	m.append(1, 1)
	if err := Recover(m.dir, Founder{ID: 9}); err == nil || !strings.Contains(err.Error(), "has applied entry 5") {
		t.Errorf("got the error %v, want a refusal", err)
	}
	m.want(new(Tail), Summary{7, 1, 1})
}

func TestRecoverRefusesDamagedDatabase(t *testing.T) {
	m := newMember(t, 0 /* applied */)
	m.append(1, 1)
	db, err := os.ReadFile(m.path(databaseFile))
	clear(db[2*os.Getpagesize():]) // only the two meta pages remain
	m.must(errors.Join(err, os.WriteFile(m.path(databaseFile), db, 0o600)))
	if err := Recover(m.dir, Founder{ID: 9}); err == nil || !strings.Contains(err.Error(), "is damaged") {
		t.Errorf("got the error %v, want a refusal", err)
	}
}

func TestReaddressChangesOnlyTheURLsOfMembers(t *testing.T) {
	const (
		member = `{"peerURLs":["http://m1@a:1","http://m12@a:2","http://m2@a:3"]}`
		want   = `{"peerURLs":["http://m1:p@b:1","http://m12@a:2","http://m2@a:3"]}`
	)
	m := newMember(t, 0 /* applied */)
	change, err := proto.Marshal(&raftpb.ConfChange{Context: []byte(member)})
	m.must(err)
	m.write(kindEntry, &raftpb.Entry{Type: raftpb.EntryType_EntryConfChange.Enum(), Data: change})
	m.cut("1.wal")
	m.write(kindEntry, &raftpb.Entry{Index: proto.Uint64(2), Data: []byte(member)}) // a user's value
	m.must(Readdress(m.dir, []string{"http://m1:p@b:1", "http://m2:p@a:3"}))
	m.want(new(Tail), Summary{7, 2, 0})
	for file, want := range map[string]string{"wal/0.wal": want, "wal/1.wal": member} {
		if got, err := os.ReadFile(m.path(file)); err != nil || !strings.Contains(string(got), want) {
			t.Errorf("%s has %q (error %v), want %s in it", file, got, err, want)
		}
	}

	store := func(members string) string {
		return fmt.Sprintf(`{"0":{"Value":%q},"1":{"Value":%q}}`, members, member)
	}
	got, err := readdressing{"m1": []byte("http://m1:p@b:1")}.replaceAt([]byte(store(member)), "0")
	if string(got) != store(want) || err != nil {
		t.Errorf("got the store %s and the error %v, want %s", got, err, store(want))
	}
}

func TestReaddressLeavesDamagedLogAlone(t *testing.T) {
	m := newMember(t, 0 /* applied */)
	m.append(1, 1)
	m.append(2, 1)
	whole, err := os.ReadFile(m.segment)
	damaged := bytes.Replace(whole, []byte("value"), []byte("vague"), 1)
	m.must(errors.Join(err, os.WriteFile(m.segment, damaged, 0o600)))
	if err := Readdress(m.dir, nil /* urls */); !errors.Is(err, errDamaged) {
		t.Errorf("got the error %v, want %v", err, errDamaged)
	}
	if after, err := os.ReadFile(m.segment); err != nil || !bytes.Equal(after, damaged) {
		t.Errorf("got the log %q and the error %v, want it unchanged", after, err)
	}
}

func FuzzRecords(f *testing.F) {
	var seed bytes.Buffer
	for kind := range uint64(kindSnapshot) {
		_ = (&encoder{out: &seed}).write(kind+1, []byte{8, 1, 16, 2}) // a buffer accepts all writes
		f.Add(bytes.Clone(seed.Bytes()))
		seed.Reset()
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		r, err := readRecord(bytes.NewReader(data))
		if err != nil {
			return
		}
		_ = errors.Join(new(Summary).add(r), (&recovery{members: map[uint64]bool{}}).observe(r)) // neither may panic
		_, _ = readdressing{}.edit(r)
		_, _ = readdressing{}.replaceAt(r.data, "a", "b")
		var frame bytes.Buffer
		_ = (&encoder{out: &frame}).write(r.kind, r.data)
		again, err := (&decoder{in: &frame}).next()
		if err != nil || again.kind != r.kind || !bytes.Equal(again.data, r.data) || again.size%headerBytes != 0 {
			t.Errorf("got %+v and the error %v, want %+v", again, err, r)
		}
	})
}
