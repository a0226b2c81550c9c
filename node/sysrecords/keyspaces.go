package sysrecords

import (
	"bytes"
	"context"
	"encoding/binary"
	"regexp"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// keyspacePrefix is the prefix of the records of keyspaces: keyspace/<name>.
const keyspacePrefix = "keyspace/"

// KeyspaceKey returns the key of a keyspace's record, a metapb.KeyspaceRecord.
func KeyspaceKey(name string) []byte { return []byte(keyspacePrefix + name) }

// tombstonePrefix is the prefix of the tombstones of keyspaces: dropped/<keyspace id>.
const tombstonePrefix = "dropped/"

// reservationSuffix follows the key of a tombstone: dropped/<keyspace id>/reserved.
const reservationSuffix = "/reserved"

// TombstoneKey returns the key that marks a keyspace as dropped, while some of its ranges may survive. The value is the
// keyspace's name. The tombstone is deleted when no member has a replica of the keyspace.
func TombstoneKey(ks base.KeyspaceID) []byte {
	return binary.BigEndian.AppendUint64([]byte(tombstonePrefix), uint64(ks))
}

// ReservationKey returns the key that reserves the name of a dropped keyspace, because one of its ranges may still have
// a quorum. It has no value, and counts only while the keyspace has a tombstone.
func ReservationKey(ks base.KeyspaceID) []byte { return append(TombstoneKey(ks), reservationSuffix...) }

// IsNameReserved reports whether a dropped keyspace with this name has a reservation.
func IsNameReserved(ctx context.Context, r Reader, name string) (bool, error) {
	start, end := span(tombstonePrefix)
	kvs, err := List(ctx, r, start, end)
	for i := 1; i < len(kvs); i++ { // a reservation directly follows its tombstone
		if tombstone := kvs[i-1]; string(tombstone.Value) == name &&
			string(kvs[i].Key) == string(tombstone.Key)+reservationSuffix {
			return true, nil
		}
	}
	return false, err
}

// Tombstones returns the keyspaces that have a tombstone.
func Tombstones(ctx context.Context, r Reader) (out []base.KeyspaceID, err error) {
	start, end := span(tombstonePrefix)
	kvs, err := List(ctx, r, start, end)
	for _, kv := range kvs {
		if id := kv.Key[len(start):]; len(id) == 8 {
			out = append(out, base.KeyspaceID(binary.BigEndian.Uint64(id)))
		}
	}
	return out, err
}

// validName matches names that can be used in a flag, a URL and a file name.
var validName = regexp.MustCompile(`^[a-z][a-z0-9_-]{0,62}$`)

// CheckKeyspaceName returns an error if name is invalid for a new keyspace.
func CheckKeyspaceName(name string) error {
	if !validName.MatchString(name) {
		return status.Errorf(codes.InvalidArgument,
			"invalid keyspace name %q: use a lower-case letter, "+
				"followed by at most 62 lower-case letters, digits, - or _",
			name)
	}
	for ks := base.KeyspaceRoot; ks <= base.KeyspaceDefault; ks++ {
		if ks.String() == name {
			return status.Errorf(codes.FailedPrecondition, "keyspace %s is built in: it cannot be created or dropped",
				name)
		}
	}
	return nil
}

// KeyspaceCounterKey returns the key of the highest allocated keyspace id.
func KeyspaceCounterKey() []byte { return []byte("counter/keyspace") }

// RangeCounterKey returns the key of the highest allocated range id.
func RangeCounterKey() []byte { return []byte("counter/range") }

// Keyspaces returns the records of all keyspaces created by users, sorted by name.
func Keyspaces(ctx context.Context, r Reader) ([]*metapb.KeyspaceRecord, error) {
	return readAll[metapb.KeyspaceRecord](ctx, r, keyspacePrefix)
}

// KeyspacesWritten returns the keyspace records that a command of `sys` writes if its comparisons succeed.
func KeyspacesWritten(cmd *kvpb.Command) (records []*metapb.KeyspaceRecord) {
	var txn pb.TxnRequest
	if proto.Unmarshal(cmd.GetTxn(), &txn) != nil {
		return nil // an invalid command has no effect
	}
	for _, op := range txn.Success {
		put, rec := op.GetRequestPut(), &metapb.KeyspaceRecord{}
		if bytes.HasPrefix(put.GetKey(), []byte(keyspacePrefix)) && proto.Unmarshal(put.Value, rec) == nil {
			records = append(records, rec)
		}
	}
	return records
}

// KeyspaceDropped reports whether a keyspace certainly does not exist any more.
func KeyspaceDropped(ctx context.Context, r Reader, ks base.KeyspaceID) (bool, error) {
	if ks < base.FirstFreeID {
		return false, nil
	}
	all, err := Keyspaces(ctx, r)
	if err != nil {
		return false, err
	}
	for _, rec := range all {
		if base.KeyspaceID(rec.KeyspaceId) == ks && rec.State != metapb.KeyspaceState_KEYSPACE_STATE_DROPPING {
			return false, nil
		}
	}
	return true, nil
}

// KeyspaceRecords returns the initial contents of `sys` for a cluster that starts with the given keyspaces. Each has a
// single range, and range ids count from base.FirstFreeID. Later keyspaces get ids above lastKeyspaceID.
func KeyspaceRecords(recs []*metapb.KeyspaceRecord, lastKeyspaceID uint64) (out []*mvccpb.KeyValue, err error) {
	for _, r := range recs {
		raw, err := proto.Marshal(r)
		if err != nil {
			return nil, err
		}
		out = append(out, &mvccpb.KeyValue{Key: KeyspaceKey(r.Name), Value: raw})
	}
	counter := func(key []byte, lastKeyspaceID uint64) {
		out = append(out, &mvccpb.KeyValue{Key: key, Value: binary.BigEndian.AppendUint64(nil, lastKeyspaceID)})
	}
	counter(KeyspaceCounterKey(), lastKeyspaceID)
	counter(RangeCounterKey(), base.FirstFreeID-1+uint64(len(recs)))
	return out, nil
}
