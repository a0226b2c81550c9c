package sysrecords

import (
	"context"
	"encoding/binary"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
)

// Prefixes of records that several packages read: op/<id>, policy/<keyspace id>, and alarm/<node id><type>. Ids are
// encoded in eight bytes, so that keys sort by id; the type of an alarm takes four.
const (
	operationPrefix = "op/"
	policyPrefix    = "policy/"
	alarmPrefix     = "alarm/"
)

// SecretPrefix starts the keys of records that hold secrets. It sorts after all other keys, and a client's range read
// of `sys` is cut off before this prefix.
const SecretPrefix = "~"

// OperationSpan returns the span of all operations. The values are metapb.Operation.
func OperationSpan() (start, end []byte) { return span(operationPrefix) }

// Operations returns all operations, sorted by id.
func Operations(ctx context.Context, r Reader) ([]*metapb.Operation, error) {
	return readAll[metapb.Operation](ctx, r, operationPrefix)
}

// OperationKey returns the key of an operation.
func OperationKey(id uint64) []byte {
	return binary.BigEndian.AppendUint64([]byte(operationPrefix), id)
}

// OperationCounterKey returns the key of the highest allocated operation id. Every transaction that starts an operation
// writes it, so that concurrent transactions conflict.
func OperationCounterKey() []byte { return []byte("counter/op") }

// Policies returns all stored policies, sorted by keyspace.
func Policies(ctx context.Context, r Reader) ([]*metapb.PolicyRecord, error) {
	return readAll[metapb.PolicyRecord](ctx, r, policyPrefix)
}

// PolicySpan returns the span of all policies.
func PolicySpan() (start, end []byte) { return span(policyPrefix) }

// PolicyKey returns the key of a keyspace's policy. Keyspace 0 stands for the cluster.
func PolicyKey(ks base.KeyspaceID) []byte {
	return binary.BigEndian.AppendUint64([]byte(policyPrefix), uint64(ks))
}

// AlarmSpan returns the span of all alarms. The values are etcdserverpb.AlarmMember.
func AlarmSpan() (start, end []byte) { return span(alarmPrefix) }

// AlarmKey returns the key of an alarm.
func AlarmKey(a *pb.AlarmMember) []byte {
	k := binary.BigEndian.AppendUint64([]byte(alarmPrefix), a.MemberID)
	return binary.BigEndian.AppendUint32(k, uint32(a.Alarm))
}

// Alarms decodes alarm records.
func Alarms(raw [][]byte) (out []*pb.AlarmMember, err error) {
	for _, b := range raw {
		a := &pb.AlarmMember{}
		if err := proto.Unmarshal(b, a); err != nil {
			return nil, &base.Corruption{Where: "alarm record", Cause: err}
		}
		out = append(out, a)
	}
	return out, nil
}

// span returns the span of keys with prefix, which must end with a slash.
func span(prefix string) (start, end []byte) {
	assert.Debug(prefix[len(prefix)-1] == '/', "a prefix of records does not end with a slash")
	end = []byte(prefix)
	end[len(end)-1]++
	return []byte(prefix), end
}
