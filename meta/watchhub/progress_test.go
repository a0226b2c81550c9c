package watchhub

import "testing"

// TestProgressRequestsShareOneScan: a request only marks its stream, so that many requests cost a step no more than
// one. The answer covers what was applied before the last of them.
func TestProgressRequestsShareOneScan(t *testing.T) {
	w := newWorld(t)
	r := w.ranges[0]
	w.place(r.id, 0)
	c := w.open(1)
	w.create(c, 1, Spec{Start: []byte("z")})
	for range 3 {
		w.round(c, 1)
	}
	for range 3 {
		w.write(r, 10, "a")
		w.apply(r.id, len(r.states)-1)
		w.both(func(h *Hub) { h.Progress(c.id) })
	}
	if goal := w.hub.streams[c.id].watch(1).cursor.progressTarget; goal != 0 {
		t.Errorf("the watch was examined before the step: got goal %d, want 0", goal)
	}
	w.step(0)
	if want := r.last().rev; c.progressCount != 1 || c.progressRevision != want {
		t.Errorf("got %d notifications up to revision %d, want 1 at %d", c.progressCount, c.progressRevision, want)
	}
}
