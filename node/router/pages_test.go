package router_test

import (
	"fmt"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/router/routertest"
	"github.com/cairndb/cairn/node/store"
)

// fillKeys writes the keys k000, k001, … with values of size bytes.
func fillKeys(t *testing.T, c *routertest.Cluster, n, size int) {
	t.Helper()
	for i := range n {
		put(t, c, c.Nodes[1], sharded, fmt.Sprintf("k%03d", i), string(make([]byte, size)))
	}
}

func remove(t *testing.T, c *routertest.Cluster, key string) {
	t.Helper()
	_, err := c.Nodes[1].Write(c.Context(), sharded, []byte(key), &kvpb.Command{Body: &kvpb.Command_DeleteRange{
		DeleteRange: routertest.Encode(&pb.DeleteRangeRequest{Key: []byte(key)})}})
	must(t, err)
}

// All pages of a read are one snapshot, whatever is written, deleted and split between them. That holds for a node with
// the ranges and for one without.
func TestPagesAreOneSnapshot(t *testing.T) {
	for id := base.NodeID(1); id <= 2; id++ {
		t.Run(id.String(), func(t *testing.T) {
			c := routertest.New(t, 2, nil)
			c.Shard(1)
			fillKeys(t, c, 60, 60_000)
			c.Split(sharded, "k020", 101)
			c.Split(sharded, "k040", 102)
			n := c.Nodes[id]
			span := &pb.RangeRequest{Key: []byte("k001"), RangeEnd: []byte("k059"), MinModRevision: 1}
			want, err := n.Range(c.Context(), sharded, span)
			must(t, err)
			req, got := proto.CloneOf(span), &pb.RangeResponse{}
			for pages := 0; ; pages++ {
				resp, next, err := n.Page(c.Context(), sharded, req)
				must(t, err)
				if pages == 0 {
					req.Revision = resp.Header.Revision
					if req.Revision < want.Header.Revision {
						t.Errorf("revision of the pages = %d, want at least %d as of an earlier read",
							req.Revision, want.Header.Revision)
					}
				}
				got.Kvs, got.Count = append(got.Kvs, resp.Kvs...), got.Count+resp.Count
				if next == nil {
					break
				}
				if size := proto.Size(resp); size > store.PageBytes+100_000 {
					t.Errorf("a page has %d bytes, want about %d at most", size, store.PageBytes)
				}
				req.Key = next
				put(t, c, c.Nodes[1], sharded, "k058", "changed")
				put(t, c, c.Nodes[1], sharded, "k05", "new")
				remove(t, c, "k045")
				c.Split(sharded, fmt.Sprintf("k%03d", 50-pages), base.RangeID(200+pages))
			}
			got.Header = want.Header
			if !proto.Equal(got, want) {
				t.Errorf("the pages have %d keys and count %d, want the %d keys of the read before them",
					len(got.Kvs), got.Count, len(want.Kvs))
			}
			put(t, c, c.Nodes[1], sharded, "k", "later")
			again, err := n.Range(c.Context(), sharded, &pb.RangeRequest{
				Key:      span.Key,
				RangeEnd: span.RangeEnd,
				Revision: req.Revision,
			})
			must(t, err)
			again.Header = want.Header
			if !proto.Equal(again, want) {
				t.Errorf("a later read at revision %d differs from the pages", req.Revision)
			}
		})
	}
}

// A page at a revision asks only the range that holds its first key.
func TestPageReadsOneRange(t *testing.T) {
	c := routertest.New(t, 2, nil)
	c.Shard(1)
	fillKeys(t, c, 30, 10)
	c.Split(sharded, "k010", 101)
	c.Split(sharded, "k020", 102)
	n := c.Nodes[2]
	req := &pb.RangeRequest{Key: []byte("k000"), RangeEnd: []byte{0}}
	first, next, err := n.Page(c.Context(), sharded, req)
	must(t, err)
	if string(next) != "k010" || first.Count != 10 {
		t.Errorf("first page: %d keys up to %q, want 10 up to %q", first.Count, next, "k010")
	}
	reads, pages, writes := c.Requests(read), c.Requests(page), c.Requests(propose)
	req.Key, req.Revision = next, first.Header.Revision
	second, next, err := n.Page(c.Context(), sharded, req)
	must(t, err)
	if string(next) != "k020" || second.Count != 10 {
		t.Errorf("second page: %d keys up to %q, want 10 up to %q", second.Count, next, "k020")
	}
	reads, pages, writes = c.Requests(read)-reads, c.Requests(page)-pages, c.Requests(propose)-writes
	if reads != 0 || pages != 1 || writes != 0 {
		t.Errorf("the second page took %d reads, %d pages and %d writes, want one page", reads, pages, writes)
	}
}

// A span within one range is read there, at the current revision of the range, without a write.
func TestPageWithinOneRange(t *testing.T) {
	c := routertest.New(t, 2, nil)
	c.Shard(1)
	fillKeys(t, c, 20, 10)
	c.Split(sharded, "k010", 101)
	for _, serializable := range []bool{false, true} {
		for id, n := range c.Nodes {
			resp, next, err := n.Page(c.Context(), sharded, &pb.RangeRequest{
				Key: []byte("k002"), RangeEnd: []byte("k010"), Limit: 5, Serializable: serializable})
			must(t, err)
			if string(next) != "k006\x00" || resp.Count != 5 || len(resp.Kvs) != 5 {
				t.Errorf("page through %s: %d keys, count %d, next %q; want 5, 5, %q",
					id, len(resp.Kvs), resp.Count, next, "k006\x00")
			}
		}
	}
	if got := c.Requests(propose); got != 0 {
		t.Errorf("sent %d writes, want 0", got)
	}
	resp, next, err := c.Nodes[2].Page(c.Context(), sharded, &pb.RangeRequest{Key: []byte("k003")})
	if err != nil || next != nil || resp.Count != 1 {
		t.Errorf("page of one key = %v, next %q, %v", resp, next, err)
	}
}

// The cache keeps the descriptors that a lookup found on its way. Later attempts must not change them.
func TestCachedDescriptorsAreNotChanged(t *testing.T) {
	c := routertest.New(t, 2, nil)
	c.Shard(1)
	n := c.Nodes[2]
	whole, err := n.Descriptor(c.Context(), sharded, []byte("b"))
	must(t, err)
	n.Learn(whole)
	c.Split(sharded, "m", 101)
	right, err := n.Descriptor(c.Context(), sharded, []byte("z"))
	must(t, err)
	left := n.Where(sharded, []byte("b")).Range
	if right.RangeId != 101 || left.GetRangeId() != 100 || string(left.GetEnd()) != "m" {
		t.Errorf("cached descriptors after a split at %q: %v and %v", "m", left, right)
	}
	c.Split(sharded, "c", 102)
	for _, key := range []string{"b", "d", "z"} {
		if _, err := n.Range(c.Context(), sharded, &pb.RangeRequest{Key: []byte(key)}); err != nil {
			t.Errorf("Range(%q) = %v", key, err)
		}
	}
}
