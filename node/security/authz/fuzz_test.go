package authz

import (
	"bytes"
	"log/slog"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
)

// FuzzToken: only the token that was issued is accepted. The requests that a stranger can send are described on one
// line.
func FuzzToken(f *testing.F) {
	now := time.Unix(1e9, 0)
	r := newRules([]*clusterpb.Realm{
		realmWith(&clusterpb.User{Name: "app", Password: &clusterpb.Password{TokenKey: []byte("key")}},
			&clusterpb.User{Name: "b"}),
	})
	g := NewGuard(slog.New(slog.DiscardHandler), now.UnixMicro)
	issued := newToken(r.user(base.KeyspaceDefault, "app"), now)
	withoutKey := &user{
		User:     &clusterpb.User{Name: "b", Password: &clusterpb.Password{}},
		keyspace: base.KeyspaceDefault,
	}
	f.Add(issued, []byte("\n\x02a\n"))
	f.Add(issued[:len(issued)-1], []byte(nil))
	f.Add(issued+"\n", []byte(nil))
	f.Add(newToken(withoutKey, now), []byte(nil))
	f.Fuzz(func(t *testing.T, token string, request []byte) {
		if _, err := g.useToken(r, token); (err == nil) != (token == issued) {
			t.Errorf("token %q: got %v", token, err)
		}
		for _, req := range []proto.Message{
			&pb.AuthenticateRequest{}, &pb.TxnRequest{}, &pb.AuthRoleGrantPermissionRequest{}, &pb.WatchRequest{},
		} {
			if proto.Unmarshal(request, req) == nil {
				new(footprint).add(req)
				if text := describe(req); bytes.ContainsAny([]byte(text), "\r\n\x1b") {
					t.Errorf("%T is described as %q", req, text)
				}
			}
		}
	})
}

// TestSpansAgreeWithKeys compares the union of grants with a check of every key.
func TestSpansAgreeWithKeys(t *testing.T) {
	const letters = "\x00a\xff"
	// All keys of up to three letters. That is one letter more than the spans use, so every gap between spans holds a
	// key.
	keys := [][]byte{nil}
	for i := 0; len(keys[i]) < 3; i++ {
		for _, l := range []byte(letters) {
			keys = append(keys, append(slices.Clone(keys[i]), l))
		}
	}
	keys = keys[1:]
	type etcdSpan struct{ key, end []byte }
	holds := func(s etcdSpan, key []byte) bool {
		return bytes.Equal(key, s.key) ||
			bytes.Compare(key, s.key) > 0 && (string(s.end) == "\x00" || bytes.Compare(key, s.end) < 0)
	}
	letter := rapid.SampledFrom([]byte(letters))
	anySpan := rapid.Custom(func(t *rapid.T) etcdSpan {
		return etcdSpan{rapid.SliceOfN(letter, 1, 2).Draw(t, "key"), rapid.SliceOfN(letter, 0, 2).Draw(t, "end")}
	})
	rapid.Check(t, func(t *rapid.T) {
		grants := rapid.SliceOfN(anySpan, 0, 5).Draw(t, "grants")
		var all []span
		for _, g := range grants {
			all = append(all, spanOf(g.key, g.end))
		}
		set := union(all)
		for _, asked := range rapid.SliceOfN(anySpan, 20, 20).Draw(t, "asked") {
			want := !slices.ContainsFunc(keys, func(key []byte) bool {
				return holds(asked, key) && !slices.ContainsFunc(grants, func(g etcdSpan) bool { return holds(g, key) })
			})
			if got := set.contains(spanOf(asked.key, asked.end)); got != want {
				t.Fatalf("%q in %q: got %t, want %t", asked, grants, got, want)
			}
		}
	})
}
