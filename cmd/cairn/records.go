package main

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
)

// recordKinds maps the first part of a key in sys to the type of the record.
var recordKinds = map[string]func() proto.Message{
	"node":     func() proto.Message { return &metapb.NodeRecord{} },
	"keyspace": func() proto.Message { return &metapb.KeyspaceRecord{} },
	"policy":   func() proto.Message { return &metapb.PolicyRecord{} },
	"op":       func() proto.Message { return &metapb.Operation{} },
	"alarm":    func() proto.Message { return &pb.AlarmMember{} },
	"drill":    func() proto.Message { return &metapb.DrillRecord{} },
}

func newDebugRecords(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "records [KIND]",
		Short: "Show the cluster's metadata records",
		Long: `Show the cluster's metadata records, which are stored in the keyspace sys: all of them, or only one
kind (node, keyspace, policy, op, alarm, drill, dropped or counter). cairn node ls, keyspace ls, policy show and op
ls show the same data in a readable form. Clients can read sys too, with the gRPC metadata cairn-keyspace:
sys, but cannot write it.`,
		Example: `  cairn debug records
  cairn debug records node
  cairn debug records policy -o json | jq '.[].value'`,
		Args: cobra.MaximumNArgs(1),
	}
	kinds := []string{"node", "keyspace", "policy", "op", "alarm", "drill", "dropped", "counter"}
	c.ValidArgsFunction = cobra.FixedCompletions(kinds, cobra.ShellCompDirectiveNoFileComp)
	action := func(ctx context.Context, conn *grpc.ClientConn, args []string, out printer) error {
		req := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
		if len(args) == 1 {
			req.Key, req.RangeEnd = []byte(args[0]+"/"), []byte(args[0]+"0") // 0 follows / in ASCII
		}
		ctx = metadata.AppendToOutgoingContext(ctx, base.KeyspaceHeader, base.KeyspaceSys.String())
		resp, err := pb.NewKVClient(conn).Range(ctx, req)
		if err != nil {
			return err
		}
		return out.records(resp.Kvs)
	}
	runWithConn(c, e, cli.StatusTimeout, action)
	return c
}

// recordView is the output for a record. Scripts rely on its JSON: fields may only be added.
type recordView struct {
	Key      string `json:"key"`
	Revision int64  `json:"revision"`
	Value    any    `json:"value"`
}

func (p printer) records(kvs []*mvccpb.KeyValue) error {
	views := []recordView{}
	rows := [][]string{{"KEY", "REVISION", "VALUE"}}
	for _, kv := range kvs {
		v := recordView{recordKey(kv.Key), kv.ModRevision, recordValue(kv)}
		views = append(views, v)
		rows = append(rows, []string{v.Key, fmt.Sprint(v.Revision), recordText(v.Value)})
	}
	return p.Rows(views, rows)
}

// recordKey formats a key as in "node/3". The keys of keyspaces, counters and drills are text. Other records have an
// 8-byte id.
func recordKey(key []byte) string {
	kind, id, _ := strings.Cut(string(key), "/")
	if kind == "keyspace" || kind == "counter" || kind == "drill" || len(id) < 8 {
		return keyString(key)
	}
	return fmt.Sprintf("%s/%d%s", kind, binary.BigEndian.Uint64([]byte(id)), keyString([]byte(id[8:])))
}

// recordValue decodes a record, or returns its bytes if this version does not know its type.
func recordValue(kv *mvccpb.KeyValue) any {
	kind, _, _ := strings.Cut(string(kv.Key), "/")
	if kind == "counter" && len(kv.Value) == 8 {
		return binary.BigEndian.Uint64(kv.Value)
	}
	if newRecord := recordKinds[kind]; newRecord != nil {
		record := newRecord()
		if err := proto.Unmarshal(kv.Value, record); err == nil {
			if text, err := protojson.Marshal(record); err == nil {
				return json.RawMessage(text)
			}
		}
	}
	return kv.Value
}

func recordText(value any) string {
	switch v := value.(type) {
	case json.RawMessage:
		return string(v)
	case []byte:
		return fmt.Sprintf("%q", v)
	}
	return fmt.Sprint(value)
}
