package server

import (
	"context"
	"net"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
)

// inShards selects the keyspace that fakeNode has besides default.
func inShards(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, base.KeyspaceHeader, "shards")
}

func TestSystemKeyspacesAreReadOnly(t *testing.T) {
	n := newFakeNode()
	ctx, kv := metadata.AppendToOutgoingContext(t.Context(), base.KeyspaceHeader,
		"sys"), pb.NewKVClient(serveFake(t, n))
	if _, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("k")}); err != nil ||
		len(n.keyspaces) != 1 || n.keyspaces[0] != base.KeyspaceSys {
		t.Errorf("Range: read %v, error %v; want one read of sys", n.keyspaces, err)
	}
	_, errPut := kv.Put(ctx, &pb.PutRequest{Key: []byte("k")})
	_, errTxn := kv.Txn(ctx, &pb.TxnRequest{})
	_, errDelete := kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte("k")})
	_, errCompact := kv.Compact(ctx, &pb.CompactionRequest{Revision: 1})
	for method, err := range map[string]error{
		"Put":         errPut,
		"Txn":         errTxn,
		"DeleteRange": errDelete,
		"Compact":     errCompact,
	} {
		if status.Code(err) != codes.NotFound {
			t.Errorf("%s: got %v, want NotFound", method, err)
		}
	}
	if len(n.commands)+len(n.compactions)+n.readTxns != 0 {
		t.Errorf("the node received %v, %v and %d read transactions, want none", n.commands, n.compactions, n.readTxns)
	}
}

// TestKeyspaceOfRequest: the metadata selects the keyspace, else the listener, else it is default.
func TestKeyspaceOfRequest(t *testing.T) {
	for _, c := range []struct {
		bound bool // the listener is bound to shards
		names []string
		want  base.KeyspaceID
		code  codes.Code
	}{
		{false, nil, base.KeyspaceDefault, codes.OK},
		{false, []string{"shards"}, shards, codes.OK},
		{false, []string{"nope"}, 0, codes.NotFound},
		{false, []string{"nope", "shards"}, shards, codes.OK}, // the last value wins
		{true, nil, shards, codes.OK},
		{true, []string{"shards"}, shards, codes.OK},
		{true, []string{"nope"}, 0, codes.NotFound},
	} {
		n, l, cfg := newFakeNode(), listen(t), Config{}
		if c.bound {
			cfg.KeyspaceByPort = map[int]string{l.Addr().(*net.TCPAddr).Port: "shards"}
		}
		ctx := t.Context()
		for _, name := range c.names {
			ctx = metadata.AppendToOutgoingContext(ctx, base.KeyspaceHeader, name)
		}
		_, err := pb.NewKVClient(connect(t, newServer(t, n, cfg), l)).Range(ctx, &pb.RangeRequest{Key: []byte("k")})
		if status.Code(err) != c.code || (c.code == codes.OK) != (len(n.keyspaces) == 1 && n.keyspaces[0] == c.want) {
			t.Errorf("listener bound %v, names %q: read %v, error %v; want %v, %v",
				c.bound, c.names, n.keyspaces, err, c.want, c.code)
		}
	}
}
