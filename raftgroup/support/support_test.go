package support

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

const ms = base.Instant(time.Millisecond)

func config(node base.NodeID, inc base.Incarnation) Config {
	return Config{
		Self:         node,
		Incarnation:  inc,
		Seed:         uint64(node)<<8 | uint64(inc),
		Interval:     100 * time.Millisecond,
		Duration:     500 * time.Millisecond,
		DiskLimit:    500 * time.Millisecond,
		IdleInterval: 100 * time.Millisecond,
		IdleDuration: 500 * time.Millisecond,
	}
}

func must[T any](t testing.TB) func(T, error) T {
	return func(v T, err error) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return v
	}
}

func pair(t testing.TB, now base.Instant) (*Requester, *Supporter) {
	r := must[*Requester](t)(NewRequester(config(1, 1), now))
	r.SetPeers(now, []base.NodeID{1, 2})
	return r, must[*Supporter](t)(NewSupporter(config(2, 1), now))
}

func ask(t testing.TB, r *Requester, now base.Instant) Request {
	t.Helper()
	asks, _ := r.DueRequests(now)
	if len(asks) != 1 || asks[0].To != 2 {
		t.Fatalf("got requests %+v, want one to node 2", asks)
	}
	return asks[0].Request
}

// TestRelianceStartsAtRequest: the requester relies on support from the time of its request. The clocks differ on
// purpose.
func TestRelianceStartsAtRequest(t *testing.T) {
	r, s := pair(t, 1000*ms)
	q := ask(t, r, 1000*ms)
	a, _, err := s.OnRequest(77*ms, 1, q)
	if err != nil {
		t.Fatal(err)
	}
	r.OnAnswer(0, 2, a) // long after the request
	if _, until := r.Support(2); until != 1000*ms+450*ms {
		t.Errorf("relies until %d ms, want 1450: 500 ms from the request, less twice the drift", until/ms)
	}
	if s.NextEnd() != 577*ms+1 {
		t.Errorf("promised until %d", s.NextEnd())
	}
	r.OnAnswer(0, 2, a) // duplicate
	if _, until := r.Support(2); until != 1450*ms {
		t.Errorf("a duplicate answer extends the reliance to %d", until/ms)
	}
}

func TestWithdrawalEndsTheToken(t *testing.T) {
	r, s := pair(t, 0)
	a, _, _ := s.OnRequest(0, 1, ask(t, r, 0))
	r.OnAnswer(0, 2, a)
	if ended := s.Withdraw(500 * ms); len(ended) != 0 {
		t.Errorf("at the last instant of the promise: got %+v, want none", ended)
	}
	ended := s.Withdraw(500*ms + 1)
	if len(ended) != 1 || ended[0] != (Ended{1, Token{1, 1}, Silent, 250*ms + 1}) {
		t.Fatalf("got ended support %+v", ended)
	}
	if _, _, ok := s.Supports(1); ok {
		t.Error("still supported after the withdrawal")
	}
	r.OnSynced(590 * ms)
	b, _, _ := s.OnRequest(600*ms, 1, ask(t, r, 600*ms))
	if b.Token != (Token{1, 2}) || !r.OnAnswer(0, 2, b) {
		t.Errorf("supported again under token %+v", b.Token)
	}
	late := a // an answer with the old token to a pending request
	late.Seq = ask(t, r, 800*ms).Seq
	if token, until := r.Support(2); r.OnAnswer(0, 2, late) || token != b.Token || until != 1050*ms {
		t.Errorf("after an answer with an old token: got %+v until %d", token, until/ms)
	}
}

func TestIncarnations(t *testing.T) {
	_, s := pair(t, 0)
	d := 500 * time.Millisecond
	if _, _, err := s.OnRequest(0, 1, Request{Incarnation: 3, Seq: 1, Duration: d}); err != nil {
		t.Fatal(err)
	}
	if _, _, err := s.OnRequest(1*ms, 1, Request{Incarnation: 2, Seq: 9, Duration: d}); err == nil {
		t.Error("a former process was promised support")
	}
	a, ended, err := s.OnRequest(2*ms, 1, Request{Incarnation: 4, Seq: 1, Duration: d})
	if err != nil || len(ended) != 1 || a.Token != (Token{1, 2}) {
		t.Errorf("new process: got %+v, ended %+v, error %v", a, ended, err)
	}
	if _, inc, ok := s.Supports(1); !ok || inc != 4 {
		t.Errorf("Supports: got incarnation %d, %v", inc, ok)
	}
}

func TestInvalidMessagesAreRejected(t *testing.T) {
	r, s := pair(t, 0)
	for _, q := range []Request{{0, 1, time.Millisecond}, {1, 1, 0}, {1, 1, -1}, {1, 1, time.Hour}} {
		if _, _, err := s.OnRequest(0, 1, q); err == nil {
			t.Errorf("request %+v was accepted", q)
		}
	}
	for _, from := range []base.NodeID{0, 2} {
		if _, _, err := s.OnRequest(0, from, Request{1, 1, time.Millisecond}); err == nil {
			t.Errorf("a request from %s was accepted", from)
		}
	}
	q := ask(t, r, 0)
	for _, a := range []Answer{{1, q.Seq + 1, Token{1, 1}}, {2, q.Seq, Token{1, 1}}} {
		r.OnAnswer(0, 2, a)
		if r.peers[2].until != 0 {
			t.Errorf("answer %+v was accepted", a)
		}
	}
	if r.OnAnswer(0, 3, Answer{1, q.Seq, Token{1, 1}}) {
		t.Error("an answer from an unknown node was accepted")
	}
	for _, c := range []Config{
		{Self: 1, Incarnation: 1, Interval: time.Second, Duration: time.Second, MaxDuration: time.Second},
		{Self: 1, Incarnation: 1, Duration: 2 * time.Second},
		{Incarnation: 1},
		{Self: 1},
		{Self: 1, Incarnation: 1, Interval: -1},
	} {
		c.EnsureDefaults()
		if c.Validate() == nil {
			t.Errorf("config %+v was accepted", c)
		}
	}
}

func TestStalledDiskAsksNobody(t *testing.T) {
	r, _ := pair(t, 0)
	if asks, _ := r.DueRequests(499 * ms); len(asks) != 1 {
		t.Fatalf("got %d requests with a healthy disk", len(asks))
	}
	if asks, next := r.DueRequests(1000 * ms); len(asks) != 0 || next > 1100*ms {
		t.Errorf("got %d requests with a stalled disk, next check at %d", len(asks), next/ms)
	}
	r.OnSynced(999 * ms)
	if asks, _ := r.DueRequests(1200 * ms); len(asks) != 1 {
		t.Errorf("got %d requests after the disk has recovered", len(asks))
	}
	r.SetBusy(1200*ms, true)
	if due, at := r.ProbeDue(1200 * ms); due || at != 999*ms+250*ms {
		t.Errorf("probe due: %t, next at %d", due, at/ms)
	}
}

func TestSilentAfterStart(t *testing.T) {
	_, s := pair(t, 5000*ms)
	if !s.Silent(6000*ms) || s.Silent(6000*ms+1) {
		t.Error("Silent does not last for MaxDuration")
	}
}

// world has a requester and a supporter whose clocks run at different rates, and an unreliable network between them.
// Times are in true time; drift is in thousandths.
type world struct {
	rand      *base.Rand
	now       time.Duration
	drift     [2]int64
	offset    [2]base.Instant
	requester *Requester
	supporter *Supporter
	inc       [2]base.Incarnation
	asks      []Request
	answers   []Answer
	relied    int
}

func (w *world) clock(i int) base.Instant {
	return w.offset[i] + base.Instant(int64(w.now)/1000*(1000+w.drift[i]))
}

func (w *world) start(t testing.TB, i int) {
	w.inc[i]++
	if i == 0 {
		w.requester = must[*Requester](t)(NewRequester(config(1, w.inc[0]), w.clock(0)))
		w.requester.SetPeers(w.clock(0), []base.NodeID{2})
	} else {
		w.supporter = must[*Supporter](t)(NewSupporter(config(2, w.inc[1]), w.clock(1)))
	}
}

// broken returns how the promise that the requester relies on is violated, or an empty string.
func (w *world) broken() string {
	token, until := w.requester.Support(2)
	if until <= w.clock(0) {
		return ""
	}
	w.relied++
	if w.supporter.Silent(w.clock(1)) && token.Incarnation < w.inc[1] {
		return "" // it does not know the promise, and does not act against it
	}
	held, inc, ok := w.supporter.Supports(1)
	if ok && held == token && inc == w.inc[0] {
		return ""
	}
	return fmt.Sprintf("relies on %+v for another %s, but the supporter has %+v for incarnation %d, %v",
		token, until.Sub(w.clock(0)), held, inc, ok)
}

func (w *world) step(t testing.TB) {
	w.now += time.Duration(w.rand.Int63n(int64(60 * time.Millisecond)))
	if w.rand.Int63n(40) == 0 { // a pause or partition
		w.now += time.Duration(w.rand.Int63n(int64(time.Second)))
	}
	switch x := w.rand.Int63n(1000); {
	case x < 5:
		w.start(t, 0)
	case x < 10:
		w.start(t, 1)
	case x < 400:
		w.requester.OnSynced(w.clock(0))
		asks, _ := w.requester.DueRequests(w.clock(0))
		for _, a := range asks {
			w.asks = append(w.asks, a.Request)
		}
	case x < 700 && len(w.asks) > 0:
		i := int(w.rand.Int63n(int64(len(w.asks))))
		if a, _, err := w.supporter.OnRequest(w.clock(1), 1, w.asks[i]); err == nil && w.rand.Int63n(10) > 0 {
			w.answers = append(w.answers, a)
		}
		if w.rand.Int63n(10) > 0 { // otherwise it is delivered again
			w.asks = append(w.asks[:i], w.asks[i+1:]...)
		}
	case x < 900 && len(w.answers) > 0:
		i := int(w.rand.Int63n(int64(len(w.answers))))
		w.requester.OnAnswer(w.clock(0), 2, w.answers[i])
		w.answers = append(w.answers[:i], w.answers[i+1:]...)
	default:
		w.supporter.Withdraw(w.clock(1))
	}
}

// chaos runs a seed. It returns the first violated promise, and the number of checks with reliance on support.
func chaos(t testing.TB, seed uint64, drift int64) (string, int) {
	w := &world{rand: base.NewRand(seed)}
	for i := range 2 {
		w.drift[i] = w.rand.Int63n(2*drift+1) - drift
		w.offset[i] = base.Instant(w.rand.Int63n(int64(time.Hour)))
	}
	w.drift[w.rand.Int63n(2)] = drift // the worst case is frequent
	w.start(t, 0)
	w.start(t, 1)
	w.supporter.started -= 2 * base.Instant(time.Second)
	for range 400 {
		w.step(t)
		w.supporter.Withdraw(w.clock(1)) // as early as allowed
		if what := w.broken(); what != "" {
			return what, w.relied
		}
	}
	return "", w.relied
}

func TestPromisesAreKept(t *testing.T) {
	relied := 0
	for seed := range uint64(5000) {
		what, n := chaos(t, seed, MaxDrift)
		relied += n
		if what != "" {
			t.Fatalf("seed %d: %s", seed, what)
		}
	}
	t.Logf("%d checks with reliance on support", relied)
	if relied < 100_000 {
		t.Errorf("got only %d checks with reliance on support", relied)
	}
}

// TestCheckDetectsExcessiveDrift: with clocks beyond the allowed drift, promises are violated, and the check detects
// it.
func TestCheckDetectsExcessiveDrift(t *testing.T) {
	for seed := range uint64(5000) {
		if what, _ := chaos(t, seed, 6*MaxDrift); what != "" {
			t.Logf("seed %d: %s", seed, what)
			return
		}
	}
	t.Error("found no violated promise with clocks that are wrong by 30 %")
}

// busy makes r the requester of a node with an active range and a healthy disk.
func busy(r *Requester, now base.Instant) *Requester {
	r.SetBusy(now, true)
	r.OnSynced(now)
	return r
}

func TestOnlyDelaysAfterTheStartLengthenSupport(t *testing.T) {
	r := must[*Requester](t)(NewRequester(Config{Self: 1, Incarnation: 2}, 0))
	r.SetPeers(0, []base.NodeID{2})
	now := 700 * ms // the store has opened, and loans have ended
	for _, c := range []struct {
		after string
		peer  base.Incarnation
		trip  base.Instant
		want  time.Duration
	}{
		{"a slow connection", 1, 79 * ms, SupportDuration},
		{"a quick answer", 1, ms, SupportDuration},
		{"a slow connection to the restarted peer", 2, 79 * ms, SupportDuration},
		{"a late answer", 2, 79 * ms, SupportIdleDuration},
	} {
		q := ask(t, busy(r, now), now)
		r.OnAnswer(now+c.trip, 2, Answer{2, q.Seq, Token{c.peer, 1}})
		now += 80 * ms
		if got := ask(t, busy(r, now), now).Duration; got != c.want {
			t.Errorf("after %s: got a request for %s, want %s", c.after, got, c.want)
		}
		now += 80 * ms
	}
}

func TestLateRequestLengthensSupport(t *testing.T) {
	r := must[*Requester](t)(NewRequester(Config{Self: 1, Incarnation: 1}, 0))
	r.SetPeers(0, []base.NodeID{2})
	ask(t, busy(r, 0), 0)
	if got := ask(t, busy(r, 150*ms), 150*ms).Duration; got != SupportIdleDuration {
		t.Errorf("got a request for %s, want %s", got, SupportIdleDuration)
	}
}

// TestIdleNodesWakeUpTogether: three idle nodes that start at different times do all their work at the same instants,
// and no disk becomes stale.
func TestIdleNodesWakeUpTogether(t *testing.T) {
	var nodes [3]*Requester
	var next [3]base.Instant
	for i := range nodes {
		next[i] = base.Instant(i) * 130 * ms
		nodes[i] = must[*Requester](t)(NewRequester(Config{Self: base.NodeID(i + 1), Incarnation: 1, Seed: uint64(i)},
			next[i]))
		nodes[i].SetPeers(next[i], []base.NodeID{1, 2, 3})
	}
	awake, probes := map[base.Instant]bool{}, 0
	for now := slices.Min(next[:]); now < 10_000*ms; now = slices.Min(next[:]) {
		i := slices.Index(next[:], now)
		awake[now] = true
		if nodes[i].DiskStale(now) {
			t.Fatalf("the disk of node %d is stale at %d ms", i+1, now/ms)
		}
		asks, requestAt := nodes[i].DueRequests(now)
		probe, probeAt := nodes[i].ProbeDue(now)
		next[i] = min(requestAt, probeAt)
		if probe {
			nodes[i].OnSynced(now)
			probes++
		}
		for _, a := range asks {
			if nodes[a.To-1].AlignWith(now, a.Request) {
				next[a.To-1] = now
			}
		}
	}
	if len(awake) > 30 || probes > 3*14 {
		t.Errorf(
			"got %d wake-ups and %d probes in ten seconds, want one in about 400 ms, and a probe in every second one",
			len(awake), probes)
	}
}

func TestOnlyIdleNodesJoinEachOther(t *testing.T) {
	r := must[*Requester](t)(NewRequester(Config{Self: 1, Incarnation: 1}, 0))
	r.SetPeers(0, []base.NodeID{2})
	idle := ask(t, r, 0)
	if r.AlignWith(100*ms, idle) || r.AlignWith(300*ms, Request{1, 1, SupportDuration}) ||
		busy(r, 300*ms).AlignWith(300*ms, idle) {
		t.Error("joined too early, or a busy peer, or while busy")
	}
}

func TestRefusalCountsOnlyIfNoRequestFollows(t *testing.T) {
	r, s := pair(t, 0)
	request := ask(t, r, 0)
	_, _, _ = s.OnRequest(0, 1, request)
	if ended := append(s.OnRefused(1), s.Withdraw(400*ms)...); len(ended) > 0 {
		t.Fatalf("a refusal has shortened a promise: %+v", ended)
	}
	_, _, _ = s.OnRequest(400*ms, 1, request)
	ended := append(s.Withdraw(1000*ms), s.OnRefused(1)...)
	request.Incarnation++
	_, restart, _ := s.OnRequest(1000*ms, 1, request)
	var causes []Cause
	for _, e := range append(ended, restart...) {
		causes = append(causes, e.Cause)
	}
	if want := []Cause{Silent, Refused, Restarted}; !slices.Equal(causes, want) {
		t.Errorf("got causes %v, want %v", causes, want)
	}
}

func TestSlowDiskIsNotStale(t *testing.T) {
	r, _ := pair(t, 0)
	r.SetBusy(0, true)
	r.RecordSyncDuration(1000*ms, time.Second)
	if slow, stalled := r.DiskStale(2000*ms), r.DiskStale(4000*ms); slow || !stalled {
		t.Errorf("after a sync of 1s, stale during the next one and 2s later: got %t %t, want false true",
			slow, stalled)
	}
}

// Joining that early would make two distant idle nodes answer each request with a request. With three nodes, the
// requests would multiply.
func TestDistantIdleNodeDoesNotJoinRightAfterItsRequests(t *testing.T) {
	r := must[*Requester](t)(NewRequester(Config{Self: 1, Incarnation: 1}, 0))
	r.SetPeers(0, []base.NodeID{2})
	r.OnAnswer(250*ms, 2, Answer{Incarnation: 1, Seq: ask(t, r, 0).Seq, Token: Token{1, 1}})
	if q := ask(t, r, 400*ms); r.AlignWith(401*ms, q) {
		t.Error("the next requests are due after a millisecond")
	}
}
