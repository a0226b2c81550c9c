package wal

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// firstSegment is the name of the file with the sequence number 0, and the first index 0.
const firstSegment = "0000000000000000-0000000000000000.wal"

// Create writes the empty log with which etcd joins a cluster. dir is etcd's directory "member", and has no log yet.
// Create prepares the log in the directory wal.tmp, which must exist. Like etcd, it deletes all else in that directory,
// and then renames it.
func Create(dir string, cluster, member uint64) error {
	var emptySnapshot []byte
	for _, field := range []protowire.Number{1, 2} { // the index and the term
		emptySnapshot = protowire.AppendVarint(protowire.AppendTag(emptySnapshot, field, protowire.VarintType), 0)
	}
	var segment bytes.Buffer
	out := encoder{out: &segment}
	err := errors.Join(
		out.write(kindChecksum, nil),
		out.writeMessage(kindMetadata, &pb.Metadata{NodeID: &member, ClusterID: &cluster}),
		out.write(kindSnapshot, emptySnapshot),
	)
	if err != nil {
		return err
	}
	next := filepath.Join(dir, logDir+".tmp")
	if _, err := disk.WriteFile(filepath.Join(next, firstSegment), segment.String()); err != nil {
		return err
	}
	others, err := os.ReadDir(next)
	for _, e := range others {
		if e.Name() != firstSegment {
			err = errors.Join(err, disk.RemoveFile(filepath.Join(next, e.Name())))
		}
	}
	if err := errors.Join(err, disk.SyncDir(next)); err != nil {
		return err
	}
	return rename(next, filepath.Join(dir, logDir))
}
