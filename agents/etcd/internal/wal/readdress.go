package wal

import (
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"regexp"

	"go.etcd.io/bbolt"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// Readdress changes peer URLs in the files of a stopped member. dir is etcd's directory "member". Each of the urls has
// the form http://USER[:PASSWORD]@HOST:PORT, and replaces those with the same USER and another HOST:PORT.
//
// etcd 3.4 takes the URLs from its latest snapshot and the entries after it, and etcd 3.6 takes them from its database.
// Readdress changes all three, and nothing else in them. So the member can run wherever Readdress has failed or
// crashed, once Repair has run. It fails unless there is space for a second copy of the log.
//
// etcd must have just run on these files, because bbolt panics if it opens a damaged database for writing.
func Readdress(dir string, urls []string) error {
	r := readdressing{}
	for _, url := range urls {
		user, _ := splitURL([]byte(url))
		r[user] = []byte(url)
	}
	if err := Repair(dir); err != nil {
		return err
	}
	if err := checkSpace(filepath.Join(dir, logDir)); err != nil {
		return err
	}
	if err := replaceLog(dir, r); err != nil {
		return err
	}
	if err := forEachSnapshot(dir, r.editSnapshot); err != nil {
		return err
	}
	return r.editDatabase(filepath.Join(dir, databaseFile))
}

// checkSpace returns an error if a copy of the log would fill the disk, on which other members depend.
func checkSpace(log string) error {
	files, err := segments(log)
	var needed uint64
	for _, file := range files {
		if info, err := os.Stat(file); err == nil {
			needed += uint64(info.Size())
		}
	}
	for _, space := range disk.Measure([]string{log}, func(uint64) uint64 { return needed }) {
		if space.Free < needed {
			return fmt.Errorf("free %d MB on the disk of %s", (needed-space.Free)/1e6+1, log)
		}
	}
	return err
}

// readdressing is the editor of Readdress. It has the new URLs by their users.
type readdressing map[string][]byte

// peerURL matches a URL in JSON, also if that is itself in a string, as in a snapshot.
var peerURL = regexp.MustCompile(`http://([\w-]+)(?::\w+)?@([^"\\]+)`)

func splitURL(url []byte) (user, host string) {
	if parts := peerURL.FindSubmatch(url); parts != nil {
		return string(parts[1]), string(parts[2])
	}
	return "", ""
}

// replace changes the URLs in the JSON form of members.
func (r readdressing) replace(members []byte) []byte {
	return peerURL.ReplaceAllFunc(members, func(former []byte) []byte {
		user, host := splitURL(former)
		if _, next := splitURL(r[user]); next == "" || next == host {
			return former
		}
		return r[user]
	})
}

func (r readdressing) edit(rec record) ([]byte, error) {
	if rec.kind != kindEntry {
		return rec.data, nil
	}
	var e raftpb.Entry
	if err := proto.Unmarshal(rec.data, &e); err != nil || e.GetType() != raftpb.EntryType_EntryConfChange {
		return rec.data, err
	}
	var change raftpb.ConfChange
	err := proto.Unmarshal(e.Data, &change)
	if err != nil {
		return nil, err
	}
	change.Context = r.replace(change.Context)
	e.Data, err = proto.Marshal(&change)
	if err != nil {
		return nil, err
	}
	return proto.Marshal(&e)
}

// finish refuses a damaged log. The member keeps its identity, so it must not lose an entry that it has acknowledged.
// Only etcd can tell that from a write that a crash has torn, which it repairs at its next start.
func (readdressing) finish(_ *encoder, isTorn bool) error {
	if isTorn {
		return errDamaged
	}
	return nil
}

// editSnapshot changes the members in the store of etcd's former API, which may also have keys of users.
func (r readdressing) editSnapshot(file string, s *raftpb.Snapshot) (err error) {
	s.Data, err = r.replaceAt(s.Data, "Root", "Children", "0", "Children", "members")
	if err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	data, err := proto.Marshal(s)
	if err != nil {
		return err
	}
	content := protowire.AppendTag(nil, snapshotCRCField, protowire.VarintType)
	content = protowire.AppendVarint(content, uint64(crc32.Checksum(data, castagnoli)))
	content = protowire.AppendTag(content, snapshotDataField, protowire.BytesType)
	content = protowire.AppendBytes(content, data)
	_, err = disk.WriteFile(file, string(content))
	return err
}

// replaceAt changes the URLs below a path of nested JSON objects, if that path exists.
func (r readdressing) replaceAt(document []byte, path ...string) ([]byte, error) {
	if len(path) == 0 {
		return r.replace(document), nil
	}
	var object map[string]json.RawMessage
	err := json.Unmarshal(document, &object)
	if err != nil || object[path[0]] == nil {
		return document, err
	}
	object[path[0]], err = r.replaceAt(object[path[0]], path[1:]...)
	if err != nil {
		return nil, err
	}
	return json.Marshal(object)
}

func (r readdressing) editDatabase(file string) error {
	db, err := bbolt.Open(file, 0o600, &bbolt.Options{Timeout: lockTimeout, NoFreelistSync: true}) // as etcd opens it
	if err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	err = db.Update(func(tx *bbolt.Tx) error {
		bucket := tx.Bucket([]byte("members"))
		if bucket == nil {
			return nil
		}
		members := map[string][]byte{} // a bucket must not change during ForEach
		err := bucket.ForEach(func(id, member []byte) error {
			members[string(id)] = r.replace(member)
			return nil
		})
		for id, member := range members {
			err = errors.Join(err, bucket.Put([]byte(id), member))
		}
		return err
	})
	return errors.Join(err, db.Close())
}
