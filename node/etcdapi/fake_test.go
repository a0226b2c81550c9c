package etcdapi

import (
	"context"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/watchhub"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/service"
	"github.com/cairndb/cairn/node/watch"
)

// fakeNode has the parts that locks and watches need. The tests of this package call handlers directly; those that call
// them as a client does are in node/server.
type fakeNode struct {
	service.Bootstrap
	service.Maintenance
	service.Router

	noLeader func(base.KeyspaceID, []byte) bool // reports whether the range of a key has no leader
	streams  chan *fakeStream                   // receives the opened watch streams
}

func newFakeNode() *fakeNode { return &fakeNode{streams: make(chan *fakeStream, 10)} }

func (n *fakeNode) api(r service.Router) *API {
	node := service.NewNode(service.Config{
		Bootstrap:       n,
		MaxRequestBytes: eval.MaxRequestBytes,
		MaxTxnOps:       eval.MaxTxnOps,
		RequestTimeout:  base.RequestTimeout,
	})
	node.Provide(service.Parts{Router: r, Watches: n, Maintenance: n})
	return New(node)
}

func (n *fakeNode) Identity() service.Identity        { return service.Identity{ClusterID: 1, NodeID: 1} }
func (n *fakeNode) Admit(context.Context, bool) error { return nil }
func (n *fakeNode) Term(base.KeyspaceID) uint64       { return 1 }

func (n *fakeNode) Where(ks base.KeyspaceID, key []byte) router.Location {
	if n.noLeader(ks, key) {
		return router.Location{Local: true}
	}
	return router.Location{Local: true, Leader: 1}
}

func (n *fakeNode) Open(sink watch.Sink) (watch.Stream, error) {
	s := &fakeStream{Sink: sink, requests: make(chan watchhub.Spec, 1)}
	n.streams <- s
	return s, nil
}

// fakeStream is a watch stream. It passes on the watches that a handler creates; the test sends the output.
type fakeStream struct {
	watch.Sink
	requests chan watchhub.Spec
}

func (s *fakeStream) Create(_ int64, spec watchhub.Spec) { s.requests <- spec }
func (s *fakeStream) Cancel(int64)                       {}
func (s *fakeStream) Progress()                          {}
func (s *fakeStream) Sent(int)                           {}
func (s *fakeStream) Close()                             {}
