package watches

import (
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

func TestParseResponseReadsEtcdsEncoding(t *testing.T) {
	message, err := proto.Marshal(&pb.WatchResponse{Created: true, Events: []*mvccpb.Event{
		{Kv: &mvccpb.KeyValue{Key: []byte("key"), Value: []byte("first"), ModRevision: 300}},
		{Kv: &mvccpb.KeyValue{Key: []byte("key"), Value: []byte("second"), ModRevision: 301}},
	}})
	if err != nil {
		t.Fatal(err)
	}
	resp, err := parseResponse(message)
	got := fmt.Sprintf("%t %d %s %d", resp.created, resp.events, resp.firstValue(), resp.lastRevision())
	if want := "true 2 first 301"; got != want || err != nil {
		t.Errorf("got %q and error %v, want %q", got, err, want)
	}
	if _, err := parseResponse(message[:len(message)-1]); err == nil {
		t.Error("got no error for a truncated message")
	}
}
