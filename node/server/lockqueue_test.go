package server

import (
	"fmt"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/api/lockpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/watchhub"
)

// newLockedNode returns a node on which lease 3 owns the lock l since revision 30. Every transaction enqueues lease 7,
// at revision 40.
func newLockedNode() *fakeNode {
	n := newFakeNode()
	n.streams = make(chan *fakeStream, 10)
	owner := &mvccpb.KeyValue{Key: []byte("l/3"), CreateRevision: 30}
	n.kvs = []*mvccpb.KeyValue{owner, {Key: []byte("l/7"), CreateRevision: 40}}
	n.response = &pb.TxnResponse{Header: &pb.ResponseHeader{Revision: 40}, Succeeded: true, Responses: []*pb.ResponseOp{
		{Response: &pb.ResponseOp_ResponsePut{ResponsePut: &pb.PutResponse{}}},
		{Response: &pb.ResponseOp_ResponseRange{ResponseRange: &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{owner}}}},
	}}
	return n
}

// txns returns the transactions written.
func (n *fakeNode) txns(t *testing.T) (out []*pb.TxnRequest) {
	t.Helper()
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, cmd := range n.commands {
		if raw, ok := cmd.Body.(*kvpb.Command_Txn); ok {
			txn := &pb.TxnRequest{}
			if err := proto.Unmarshal(raw.Txn, txn); err != nil {
				t.Fatal(err)
			}
			out = append(out, txn)
		}
	}
	return out
}

// lock requests the lock l for lease 7. It returns the server, and a channel for the error.
func lock(t *testing.T, n *fakeNode) (*Server, <-chan error) {
	t.Helper()
	s := newServer(t, n, Config{})
	conn, done := connect(t, s, listen(t)), make(chan error, 1)
	go func() {
		_, err := lockpb.NewLockClient(conn).Lock(t.Context(), &lockpb.LockRequest{Name: []byte("l"), Lease: 7})
		done <- err
	}()
	return s, done
}

// TestLockWatchesPredecessor: the watch starts after the revision that was read. After a compaction, the queue is read
// again. If the call fails, its key is deleted.
func TestLockWatchesPredecessor(t *testing.T) {
	n := newLockedNode()
	_, done := lock(t, n)
	want := fmt.Sprintf(
		`create 0 ["l/3","l/3\x00") from %d, keyspace %d, prev false, no put true, no delete false, progress false, fragment false`,
		fakeRevision+1, base.KeyspaceDefault)
	first := <-n.streams
	if got := <-first.requests; got != want {
		t.Errorf("first watch: got %s, want %s", got, want)
	}
	first.Outs([]watchhub.Out{{Kind: watchhub.Created}, {Kind: watchhub.Canceled, Compacted: 50, Bytes: 9}})
	second := <-n.streams
	if got := <-second.requests; got != want {
		t.Errorf("watch after the compaction: got %s, want %s", got, want)
	}
	n.mu.Lock()
	reads := n.reads
	n.mu.Unlock()
	if len(reads) != 2 {
		t.Fatalf("read %d times, want 2", len(reads))
	}
	if r := reads[1]; r.MaxCreateRevision != 39 || string(r.Key) != "l/" || string(r.RangeEnd) != "l0" {
		t.Errorf("second read: got %v, want the keys of [l/, l0) created at 39 or before", r)
	}
	second.End(base.ErrStopped)
	if err := <-done; status.Code(err) != codes.Unavailable {
		t.Errorf("Lock after the watch ended: got %v, want Unavailable", err)
	}
	txns := n.txns(t)
	if len(txns) != 2 {
		t.Fatalf("wrote %d transactions, want 2: %v", len(txns), txns)
	}
	if put := txns[0].Success[0].GetRequestPut(); string(put.GetKey()) != "l/7" || put.GetLease() != 7 {
		t.Errorf("first transaction: got %v, want a put of l/7 with lease 7", txns[0])
	}
	if del := txns[1].Success[0].GetRequestDeleteRange(); string(del.GetKey()) != "l/7" ||
		txns[1].Compare[0].GetCreateRevision() != 40 {
		t.Errorf("second transaction: got %v, want a deletion of l/7 if created at 40", txns[1])
	}
}

func TestStopEndsWaitForLock(t *testing.T) {
	n := newLockedNode()
	s, done := lock(t, n)
	<-(<-n.streams).requests
	select {
	case <-stop(s):
	case <-time.After(20 * time.Second):
		t.Fatal("GracefulStop still waits for a Lock call after 20s")
	}
	if err := <-done; status.Code(err) != codes.Unavailable {
		t.Errorf("Lock: got %v, want Unavailable", err)
	}
	if txns := n.txns(t); len(txns) != 2 || txns[1].Success[0].GetRequestDeleteRange() == nil {
		t.Errorf("transactions: got %v, want a put and a deletion of the key", txns)
	}
}
