package store

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/raftgroup"
)

// commitOnly proposes a command, and runs the store until the range's applier has it.
func (n *splitNode) commitOnly(id base.RangeID, cmd proto.Message) *applier {
	n.store.Enqueue(raftgroup.Proposal{Range: id, Data: body(n.t, cmd)}, base.Never, func(proto.Message, error) {})
	a := n.store.worker(id).applier
	for len(a.queue) == 0 {
		n.now = n.now.Add(time.Millisecond)
		_, err := n.stepped.Pass(nil)
		must(n.t, err)
		for _, y := range n.stepped.TakeSyncs() {
			must(n.t, n.stepped.CompleteSync(y))
		}
	}
	return a
}

// The right range's worker destroys its uninitialized replica while the left applier commits the split. No view remains
// without its data.
func TestRightReplicaIsRemovedDuringSplit(t *testing.T) {
	h := &hookedEngine{key: keys.RaftTombstone(rightRange)}
	n := newSplitNodeOn(t, func(e engine.Engine) engine.Engine { h.Engine = e; return h }, func(b engine.Writer) {
		must(t, b.Set(keys.RaftReplicaID(rightRange), appendUint64(nil, 1)))
	})
	n.store.cfg.OnFatal = func(err error) { t.Errorf("store stopped: %v", err) }
	cmd, err := apply.Split(n.store.View(leftRange).Descriptor, []byte("m"), rightRange)
	must(t, err)
	lefts, w := n.commitOnly(leftRange, cmd), n.store.worker(rightRange)
	passed := make(chan error, 1)
	h.hook = func() { // the left applier holds lifecycleMu
		n.store.Removed(rightRange, 1, 2)
		<-w.mailbox.signal
		go func() {
			_, err := w.pass(nil)
			passed <- err
		}()
		<-w.mailbox.signal // sent by dropAppliedEvents
	}
	lefts.applyQueued()
	must(t, <-passed)
	n.turn()
	if rest := leftoverKeys(t, n.eng, rightRange); len(rest) > 0 || n.store.Has(rightRange) {
		t.Errorf("removed replica: got the keys %v, published %t; want neither", rest, n.store.Has(rightRange))
	}
}
