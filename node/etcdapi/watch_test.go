package etcdapi

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/watchhub"
	"github.com/cairndb/cairn/node/security/authz"
)

// TestWatchStreamNeedsLeadersOnlyForItsWatches: a watch that has ended neither ends its stream, nor keeps later watches
// from being checked.
func TestWatchStreamNeedsLeadersOnlyForItsWatches(t *testing.T) {
	const sharded = base.KeyspaceID(100)
	n := newFakeNode()
	n.noLeader = func(ks base.KeyspaceID, key []byte) bool { return ks == sharded && string(key) < "m" }
	w := &watchStream{api: n.api(n), pass: &authz.Pass{}, keyspace: sharded, requiresLeader: true}
	w.sending = true // the output stays in the queue
	stream := &fakeStream{requests: make(chan watchhub.Spec, 1)}
	w.nodeStream = stream
	request := func(key string) {
		w.create(&pb.WatchCreateRequest{Key: []byte(key)})
		<-stream.requests
	}
	respond := func(kind watchhub.OutKind, id int64) { w.Outs([]watchhub.Out{{Kind: kind, Watch: id}}) }
	check := func(when string, want bool) {
		t.Helper()
		if got := w.hasLeaders(nil); got != want {
			t.Errorf("%s: got led %t, want %t", when, got, want)
		}
	}
	request("a")
	check("unanswered watch without a leader", false)
	respond(watchhub.Canceled, noWatch)
	check("after its refusal", true)
	for id := range int64(watchLeaderKeys) {
		request("z")
		respond(watchhub.Created, id)
		respond(watchhub.Canceled, id)
	}
	request("z")
	respond(watchhub.Created, 1)
	request("a")
	respond(watchhub.Created, 2)
	check("watch without a leader, after many others", false)
	respond(watchhub.Canceled, 2)
	check("after its cancellation", true)
	respond(watchhub.Canceled, 1)
	check("no watches", true)
	n.noLeader = func(base.KeyspaceID, []byte) bool { return true }
	check("no watches, and no leader of any range", false)
}
