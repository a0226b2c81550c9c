package membership

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
)

// fenceWorld is a Fence and its host.
type fenceWorld struct {
	*Fence
	t         *testing.T
	announced chan announced // outcomes of the next announcements
	stored    uint64         // epoch on disk
	storeErr  error          // returned by SetEpoch
	serving   chan bool
	final     chan error
}

type announced struct {
	record *metapb.NodeRecord
	err    error
}

func newFenceWorld(t *testing.T, epoch uint64) *fenceWorld {
	w := &fenceWorld{
		t:         t,
		announced: make(chan announced),
		stored:    epoch,
		serving:   make(chan bool, 100),
		final:     make(chan error, 100),
	}
	w.Fence = NewFence(FenceConfig{Node: 3, Epoch: epoch, Host: w, Logger: slog.New(slog.DiscardHandler)})
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() { w.Run(ctx); close(done) }()
	t.Cleanup(func() { cancel(); <-done })
	return w
}

// SetEpoch implements FenceHost.
func (w *fenceWorld) SetEpoch(epoch uint64) error {
	w.stored = epoch
	return w.storeErr
}

// AnnounceSelf implements FenceHost.
func (w *fenceWorld) AnnounceSelf(ctx context.Context) (*metapb.NodeRecord, error) {
	select {
	case a := <-w.announced:
		return a.record, a.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// OnServing implements FenceHost.
func (w *fenceWorld) OnServing(ok bool) {
	if ok && w.stored != w.epoch { // the caller holds the lock of the Fence
		w.t.Errorf("node serves under epoch %d with epoch %d on disk", w.epoch, w.stored)
	}
	w.serving <- ok
}

// DrainClients implements FenceHost.
func (w *fenceWorld) DrainClients(done func()) { done() }

// OnFinal implements FenceHost.
func (w *fenceWorld) OnFinal(err error) { w.final <- err }

func await[T any](t *testing.T, c <-chan T) (x T) {
	t.Helper()
	select {
	case x = <-c:
	case <-time.After(20 * time.Second):
		t.Fatal("no event within 20 s")
	}
	return x
}

func record(state metapb.NodeState, epoch uint64) *metapb.NodeRecord {
	return &metapb.NodeRecord{
		NodeId:          3,
		State:           state,
		Epoch:           epoch,
		Reason:          "no node heard it",
		SinceUnixMicros: 1_700_000_000_000_000,
	}
}

const left = metapb.NodeState_NODE_STATE_LEFT

// expectClosed checks that the node may not serve, for a reason that contains text.
func (w *fenceWorld) expectClosed(text string) {
	w.t.Helper()
	if err := w.Check(); err == nil || !strings.Contains(err.Error(), text) {
		w.t.Errorf("Check: got error %v, want one with %q", err, text)
	}
}

func (w *fenceWorld) expectOpen(when string, epoch uint64) {
	w.t.Helper()
	if err := w.Check(); err != nil || w.Epoch() != epoch {
		w.t.Errorf("%s: got error %v, epoch %d; want none, and epoch %d", when, err, w.Epoch(), epoch)
	}
}

// The fence is closed at the start and after the node learned of a higher epoch, until the cluster has registered the
// node.
func TestFenceOpensAfterAnnouncement(t *testing.T) {
	w := newFenceWorld(t, 2)
	w.expectClosed("has just started")
	w.announced <- announced{record: record(active, 2)}
	await(t, w.serving)
	w.expectOpen("after the first announcement", 2)
	w.Learn(record(suspect, 2))
	w.Learn(record(failed, 1)) // outdated
	other := record(failed, 9)
	other.NodeId = 4
	w.Learn(other)
	w.expectOpen("after records that do not concern it", 2)

	w.Learn(record(failed, 3))
	if await(t, w.serving) {
		t.Error("node serves after it was declared failed")
	}
	w.expectClosed(
		"n3 was declared failed at 2023-11-14T22:13:20Z (no node heard it): it does not serve until it has announced itself again")
	w.announced <- announced{record: record(active, 3)}
	await(t, w.serving)
	w.expectOpen("after the second announcement", 3)
	if w.stored != 3 {
		t.Errorf("epoch on disk: got %d, want 3", w.stored)
	}
}

// A node that was declared failed while it was down learns its new epoch from the response to its announcement.
func TestFenceStaysOpenAtItsOwnEpoch(t *testing.T) {
	w := newFenceWorld(t, 2)
	w.announced <- announced{record: record(active, 3)}
	await(t, w.serving)
	w.Learn(record(active, 3))
	w.expectOpen("after it has read its record", 3)
}

func TestAwaitReturnsWhenNodeServes(t *testing.T) {
	w := newFenceWorld(t, 0)
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	if err := w.Await(canceled); err == nil || !strings.Contains(err.Error(), "has just started") {
		t.Errorf("Await with a canceled context: got error %v, want the reason why the node does not serve", err)
	}
	served, refused := make(chan error, 2), make(chan error, 1)
	go func() { served <- w.Await(t.Context()) }()
	w.Learn(record(failed, 2)) // another reason
	go func() { served <- w.Await(t.Context()) }()
	w.announced <- announced{record: record(active, 2)}
	for range 2 {
		if err := await(t, served); err != nil {
			t.Errorf("Await when the node serves: got error %v", err)
		}
	}
	w.Learn(record(failed, 3))
	go func() { refused <- w.Await(t.Context()) }()
	w.Learn(record(left, 4))
	if err := await(t, refused); err == nil || !strings.Contains(err.Error(), "n3 was removed") {
		t.Errorf("Await when the node is removed: got error %v, want one with %q", err, "n3 was removed")
	}
	if err := w.Await(t.Context()); err == nil {
		t.Error("Await after the node was removed: got no error")
	}
}

// The node is declared failed again while its announcement is under way.
func TestFenceAnnouncesAgainAfterNewerEpoch(t *testing.T) {
	w := newFenceWorld(t, 0)
	w.Learn(record(failed, 2))
	w.announced <- announced{record: record(active, 1)}
	w.announced <- announced{record: record(active, 2)}
	for !await(t, w.serving) {
	}
	w.expectOpen("after the second announcement", 2)
}

func TestRemovedNodeNeverServesAgain(t *testing.T) {
	for name, remove := range map[string]func(*fenceWorld){
		"learned from a record":   func(w *fenceWorld) { w.Learn(record(left, 5)) },
		"refused by the registry": func(w *fenceWorld) { w.announced <- announced{err: RemovedError(record(left, 5))} },
	} {
		t.Run(name, func(t *testing.T) {
			w := newFenceWorld(t, 0)
			remove(w)
			if err := await(t, w.final); !errors.As(err, new(*Refused)) {
				t.Errorf("OnFinal: got error %v, want Refused", err)
			}
			w.expectClosed("n3 was removed from the cluster (no node heard it): start with an empty store directory")
			w.Learn(record(failed, 6))
			w.Learn(record(left, 7))
			w.expectClosed("n3 was removed")
			if n := len(w.final); n > 0 {
				t.Errorf("got %d more calls of OnFinal, want 0", n)
			}
		})
	}
}

// A node whose heartbeats are not answered announces itself again, and learns whether it was removed. It serves
// meanwhile.
func TestReannounceKeepsServing(t *testing.T) {
	w := newFenceWorld(t, 0)
	w.announced <- announced{record: record(active, 0)}
	await(t, w.serving)
	w.Reannounce()
	w.announced <- announced{record: record(active, 0)}
	w.Reannounce()
	w.expectOpen("while it announces itself again", 0)
	if len(w.serving) > 0 {
		t.Error("node that is still a member stopped or started serving")
	}
	w.announced <- announced{err: RemovedError(record(left, 1))}
	await(t, w.final)
	w.expectClosed("n3 was removed")
}

func TestFenceStaysClosedIfEpochIsNotStored(t *testing.T) {
	w := newFenceWorld(t, 0)
	w.storeErr = errors.New("disk failure")
	w.announced <- announced{record: record(active, 1)}
	if err := await(t, w.final); !errors.Is(err, w.storeErr) {
		t.Errorf("OnFinal: got error %v, want %v", err, w.storeErr)
	}
	w.expectClosed("has just started")
}

func TestProvisionalServiceEndsWithAnswerOfCluster(t *testing.T) {
	w := newFenceWorld(t, 2)
	w.OpenProvisionally()
	await(t, w.serving)
	w.expectOpen("before the announcement", 2)
	if !w.IsProvisional() {
		t.Error("node is not provisional before the announcement")
	}
	w.announced <- announced{record: record(active, 3)}
	w.Reannounce()
	w.announced <- announced{err: RemovedError(record(left, 4))}
	await(t, w.final)
	if w.IsProvisional() {
		t.Error("node is provisional after the announcement")
	}
	w.OpenProvisionally()
	w.expectClosed("n3 was removed")
}

func TestFailedNodeDoesNotServeProvisionally(t *testing.T) {
	w := newFenceWorld(t, 2)
	w.Learn(record(failed, 3))
	w.OpenProvisionally()
	w.expectClosed("was declared failed")
}
