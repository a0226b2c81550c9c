package server

import (
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
)

// This file must not import grpc/encoding/gzip: compressors are registered for the whole process, and the server has to
// register its own.

func TestGzipRequests(t *testing.T) {
	n := newFakeNode()
	n.streams = make(chan *fakeStream, 1)
	n.response = &pb.PutResponse{}
	conn, gzip := serveFake(t, n), grpc.UseCompressor("gzip")
	kv := pb.NewKVClient(conn)
	if _, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k"), Value: make([]byte, 100<<10)}, gzip); err != nil {
		t.Fatalf("compressed Put: %v", err)
	}
	if len(n.commands) != 1 {
		t.Fatalf("wrote %d commands, want 1", len(n.commands))
	}
	watches, err := pb.NewWatchClient(conn).Watch(t.Context(), gzip)
	if err != nil {
		t.Fatal(err)
	}
	if err := watches.Send(&pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}},
	}); err != nil {
		t.Fatal(err)
	}
	if got := <-(<-n.streams).requests; got != "progress" {
		t.Errorf("compressed request on a stream: the node received %q, want progress", got)
	}
}

// TestGzipSizeLimits sends messages that are small on the wire. The limits apply to the decompressed size.
func TestGzipSizeLimits(t *testing.T) {
	n := newFakeNode()
	n.streams = make(chan *fakeStream, 1)
	conn := serveFake(t, n)
	kv, gzip := pb.NewKVClient(conn), grpc.UseCompressor("gzip")
	for _, c := range []struct {
		limit string
		bytes int
		code  codes.Code
		text  string
	}{
		{"of a request", eval.MaxRequestBytes, codes.InvalidArgument, "request is too large"},
		{"of a message", 2 * base.MaxFrameBytes, codes.ResourceExhausted, "after decompression larger than max"},
	} {
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k"), Value: make([]byte, c.bytes)}, gzip)
		if status.Code(err) != c.code || !strings.Contains(err.Error(), c.text) {
			t.Errorf("Put above the limit %s: got %v, want %v: %s", c.limit, err, c.code, c.text)
		}
	}
	watches, err := pb.NewWatchClient(conn).Watch(t.Context(), gzip)
	if err != nil {
		t.Fatal(err)
	}
	if err := watches.Send(create(&pb.WatchCreateRequest{Key: make([]byte, 2*base.MaxFrameBytes)})); err != nil {
		t.Fatal(err)
	}
	if _, err = watches.Recv(); status.Code(err) != codes.ResourceExhausted {
		t.Errorf("stream message above the limit of a message: got %v, want ResourceExhausted", err)
	}
	if len(n.commands) != 0 {
		t.Errorf("wrote %d commands, want none", len(n.commands))
	}
}
