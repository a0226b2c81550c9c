package cairntest_test

import (
	"testing"

	"github.com/cairndb/cairn/cairntest"
	"github.com/cairndb/cairn/client"
)

// On the wire, an end of "\x00" stands for the end of the keyspace.
func TestSpanThatEndsAtZeroByteIsEmpty(t *testing.T) {
	ctx := testContext(t)
	c := cairntest.Start(t, 1).Client()
	for _, s := range []client.Span{client.Key(""), {Start: "a", End: "\x00"}} {
		var first int64
		for _, key := range []string{"\x00", "\x01", "a", "b"} {
			revision, err := c.Put(ctx, key, nil)
			if err != nil {
				t.Fatal(err)
			}
			if first == 0 {
				first = revision
			}
		}
		if n, _, err := c.Count(ctx, s); err != nil || n != 0 {
			t.Errorf("Count(%q): got %d, %v; want 0", s, n, err)
		}
		if page, err := c.GetRange(ctx, client.Query{Span: s}); err != nil || len(page.KVs) != 0 {
			t.Errorf("GetRange(%q): got %v, %v; want no keys", s, page, err)
		}
		for kv, err := range c.Scan(ctx, client.ScanOptions{Span: s}) {
			t.Errorf("Scan(%q): got %q, %v; want no keys", s, kv.Key, err)
		}
		for u, err := range c.Watch(ctx, client.WatchOptions{Span: s, From: first}) {
			if err == nil || ctx.Err() != nil {
				t.Errorf("Watch(%q): got %v, %v; want a rejection", s, u, err)
			}
			break
		}
		if n, err := c.DeleteRange(ctx, s); err != nil || n != 0 {
			t.Errorf("DeleteRange(%q): got %d, %v; want 0", s, n, err)
		}
	}
}
