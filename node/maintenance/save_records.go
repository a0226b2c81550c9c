package maintenance

import (
	"bytes"
	"context"
	"crypto/ecdh"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"filippo.io/age"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/recovery"
	"github.com/cairndb/cairn/node/sysrecords"
)

// SaveCluster writes a complete snapshot, encrypted for some public keys of age. Besides all that Snapshot writes, it
// has the records of `sys` at one revision, except for those that sysrecords.Kinds omits. It fails if no running node
// can open a secret, because the snapshot would be incomplete.
func (m *Maintenance) SaveCluster(ctx context.Context, recipients []string, w io.Writer) error {
	encrypted, err := encrypt(w, recipients)
	if err != nil {
		return err
	}
	m.cfg.Logger.Info("saving a complete snapshot", "recipients", recipients)
	sealKey, err := ecdh.X25519().GenerateKey(rand.Reader)
	if err != nil {
		return err
	}
	src := &Source{Cluster: m.Replicas, Pin: m.store.Pin, Beginning: m.beginning()}
	src.Beginning.SealKey = sealKey.Bytes()
	s := &recordSaver{
		replicas: m.Replicas,
		sys:      &sysrecords.Snapshot{Reader: m.Router},
		sealKey:  sealKey.PublicKey().Bytes(),
		taken:    src.Beginning.TakenUnixMicros,
	}
	src.Records, err = s.readAll(ctx)
	if err != nil {
		return err
	}
	src.Keyspaces = func(ctx context.Context) ([]*metapb.KeyspaceRecord, error) {
		return sysrecords.Keyspaces(ctx, s.sys)
	}
	if err := Save(ctx, src, encrypted); err != nil {
		return err
	}
	return encrypted.Close()
}

// encrypt returns a writer that encrypts for some recipients. The result is complete only after Close.
func encrypt(w io.Writer, recipients []string) (io.WriteCloser, error) {
	if len(recipients) == 0 {
		return nil, status.Error(codes.InvalidArgument, "a complete snapshot needs a recipient")
	}
	var parsed []age.Recipient
	for i, text := range recipients {
		r, err := age.ParseHybridRecipient(text)
		if err != nil { // the text may be a private key, so the error does not quote it
			return nil, status.Errorf(codes.InvalidArgument,
				"recipient %d is not a public key of age that starts with age1pq1: see cairn snapshot keygen", i+1)
		}
		parsed = append(parsed, r)
	}
	return age.Encrypt(w, parsed...)
}

// recordSaver reads the records of `sys` for one snapshot.
type recordSaver struct {
	replicas *Replicas
	sys      *sysrecords.Snapshot
	sealKey  []byte // public
	taken    int64  // in Unix microseconds

	members []*metapb.NodeRecord
}

// readAll returns the records as the snapshot stores them. It includes those of unknown kinds, which a node of a later
// version may have written.
func (s *recordSaver) readAll(ctx context.Context) (all []*kvpb.Record, err error) {
	err = runStep(ctx, func(ctx context.Context) (err error) {
		s.members, err = sysrecords.Nodes(ctx, s.sys)
		return err
	})
	if err != nil {
		return nil, err
	}
	s.members = slices.DeleteFunc(s.members, func(n *metapb.NodeRecord) bool { return liveness.IsFinal(n.State) })
	for start := []byte{0}; ; {
		var page *pb.RangeResponse
		err := runStep(ctx, func(ctx context.Context) (err error) {
			req := &pb.RangeRequest{Key: start, RangeEnd: []byte{0}, Limit: int64(recordsPerPage)}
			page, err = s.sys.Range(ctx, base.KeyspaceSys, req)
			return err
		})
		if err != nil {
			return nil, err
		}
		for _, kv := range page.Kvs {
			start = append(slices.Clip(kv.Key), 0)
			if kind, _ := sysrecords.KindOf(kv.Key); kind.Fate == sysrecords.Omitted {
				continue
			}
			value, err := s.valueOf(ctx, kv)
			if err != nil {
				return nil, err
			}
			all = append(all, &kvpb.Record{Key: kv.Key, Value: value})
		}
		if !page.More {
			return all, nil
		}
	}
}

func (s *recordSaver) valueOf(ctx context.Context, kv *mvccpb.KeyValue) ([]byte, error) {
	switch kind, _ := sysrecords.KindOf(kv.Key); {
	case kind.Fate == sysrecords.Sealed:
		return s.resealOnHolder(ctx, kv)
	case sysrecords.IsKeyspaceKey(kv.Key):
		return s.addShards(ctx, kv)
	}
	return kv.Value, nil
}

// resealOnHolder has one of the nodes that can open a record seal it for the snapshot. If all of them have left the
// cluster, the key is lost already, and the record stays as it is.
func (s *recordSaver) resealOnHolder(ctx context.Context, kv *mvccpb.KeyValue) ([]byte, error) {
	r, err := decodeSealed(kv)
	if err != nil {
		return nil, err
	}
	var failures []string
	for _, n := range s.members {
		if r.keyFor(n) == nil {
			continue
		}
		call, cancel := context.WithTimeout(ctx, base.RequestTimeout)
		req := &kvpb.ResealRequest{Key: kv.Key, Revision: s.sys.Revision, SealKey: s.sealKey}
		resp, err := nodepb.NewReplicasClient(s.replicas.Conn(base.NodeID(n.NodeId))).Reseal(call, req)
		cancel()
		if err == nil {
			return resp.Value, nil
		}
		reason := status.Convert(err).Message()
		if _, silent := errors.AsType[*base.NotLeader](err); silent {
			reason = "no response"
		}
		failures = append(failures, fmt.Sprintf("%s: %s", base.NodeID(n.NodeId), reason))
	}
	if len(failures) == 0 {
		return kv.Value, nil
	}
	return nil, &base.Refused{
		For: base.RefusedState,
		Reason: fmt.Sprintf("the snapshot would lack %s, because the nodes that can open it have failed (%s)",
			bytes.TrimPrefix(kv.Key, []byte(sysrecords.SecretPrefix)), strings.Join(failures, "; ")),
		Instead: "start one of them",
	}
}

// addShards adds to the record of a shard group what a rediscovery needs: its shards, and its machines.
func (s *recordSaver) addShards(ctx context.Context, kv *mvccpb.KeyValue) ([]byte, error) {
	rec := &metapb.KeyspaceRecord{}
	if err := sysrecords.Decode(kv, rec); err != nil {
		return nil, err
	}
	if rec.ShardGroup == nil || rec.Rediscovery != nil {
		return kv.Value, nil
	}
	var shards []*metapb.RangeDescriptor
	err := runStep(ctx, func(ctx context.Context) (err error) {
		shards, err = sysrecords.IndexedShards(ctx, s.replicas.Router, base.KeyspaceID(rec.KeyspaceId))
		return err
	})
	if err != nil {
		return nil, err
	}
	rec.Rediscovery = recovery.Remember(rec, shards, s.members, s.taken)
	return proto.Marshal(rec)
}
