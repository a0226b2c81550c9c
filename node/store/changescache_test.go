package store

import (
	"fmt"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
)

// Consecutive pages, and parts of them, come from one scan that is cached. A compaction hides older pages, and the
// cache expires.
func TestChangesAreCached(t *testing.T) {
	n := newSplitNode(t, func(engine.Writer) {})
	for i := range 60 {
		must(t, n.propose(leftRange, putCommand(t, fmt.Sprint("k", i%7))))
	}
	v := n.store.View(leftRange)
	changes := func(from int64, start string) *kvpb.ChangesResponse {
		t.Helper()
		resp, err := n.store.Changes(leftRange, &kvpb.ChangesRequest{
			KeyspaceId: uint64(splitSpace),
			Start:      []byte(start),
			From:       from,
			MostBytes:  600,
		})
		must(t, err)
		return resp
	}
	scans, events := 0, 0
	var last *cachedPage
	var from []int64
	for next := int64(1); next <= int64(v.Counters.Revision); {
		resp := changes(next, "")
		if kept := n.store.changesCache.pages; len(kept) > 0 && kept[len(kept)-1] != last {
			scans, last = scans+1, kept[len(kept)-1]
		}
		from, events, next = append(from, next), events+len(resp.Events), resp.Next
	}
	if events != 62 || len(from) < 3*scans || scans < 2 || len(n.store.changesCache.pages) > changesCacheScans {
		t.Errorf(
			"got %d events on %d pages from %d scans, %d of them cached; want 62 events, and at least 3 pages from each scan",
			events, len(from), scans, len(n.store.changesCache.pages))
	}
	at := int64(last.page.Next) - 2
	kept := len(n.store.changesCache.pages)
	if resp := changes(at, "k3"); len(n.store.changesCache.pages) != kept ||
		resp.Next != int64(last.page.Next) || len(resp.Events) > 2 {
		t.Errorf("part of a cached page: got %d events up to %d, want at most 2 up to %d, without a scan",
			len(resp.Events), resp.Next, last.page.Next)
	}
	must(t, n.propose(leftRange, &kvpb.Command{
		Body: &kvpb.Command_Compaction{Compaction: body(t, &pb.CompactionRequest{Revision: at + 1})},
	}))
	if resp := changes(at, ""); len(resp.Events) != 0 || resp.Compacted != at+1 {
		t.Errorf("changes below the compacted revision: got %v, want no events", resp)
	}
	if resp := changes(at+1, ""); len(resp.Events) == 0 || resp.Next <= at+1 {
		t.Errorf("changes from the compacted revision on: got %v, want some events", resp)
	}
	n.now = n.now.Add(changesCacheTime + time.Second)
	n.stepped.Expire()
	if len(n.store.changesCache.pages) != 0 {
		t.Errorf("after %s: got %d cached pages, want none", changesCacheTime, len(n.store.changesCache.pages))
	}
}
