package membership

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/meta/liveness"
)

// Clock is the node's wall clock, corrected by the clocks of the other nodes. Members.watchClocks reads those clocks
// periodically. A Clock is safe for concurrent use.
type Clock struct {
	machine     func() int64 // in Unix microseconds
	now         func() base.Instant
	clusterTime atomic.Pointer[liveness.ClusterTime]
	mu          sync.Mutex // held while clusterTime is replaced
}

// NewClock returns a Clock for the machine's wall clock and its monotonic one.
func NewClock(unixMicros func() int64, now func() base.Instant) *Clock {
	c := &Clock{machine: unixMicros, now: now}
	c.clusterTime.Store(&liveness.ClusterTime{})
	return c
}

// UnixMicros returns the time: see liveness.ClusterTime.Now.
func (c *Clock) UnixMicros() int64 { return c.clusterTime.Load().Now(c.machine(), c.now()) }

// EarliestMicros returns a time that has certainly been reached: see liveness.ClusterTime.Earliest.
func (c *Clock) EarliestMicros() int64 { return c.clusterTime.Load().Earliest(c.machine(), c.now()) }

// ConfirmedMicros returns the time by which records expire, or 0: see liveness.ClusterTime.Confirmed.
func (c *Clock) ConfirmedMicros() int64 { return c.clusterTime.Load().Confirmed(c.machine(), c.now()) }

// Offset returns how far the machine's clock is ahead of the majority's, or 0 if it is close enough to be used.
func (c *Clock) Offset() time.Duration {
	machine := c.machine()
	return time.UnixMicro(machine).Sub(time.UnixMicro(c.clusterTime.Load().Now(machine, c.now())))
}

// Read returns the answer to another node's ReadClock. UnixMicros is the machine's uncorrected clock, because corrected
// clocks would only repeat the majority's time instead of checking it.
func (c *Clock) Read() *nodepb.ReadClockResponse {
	resp := &nodepb.ReadClockResponse{UnixMicros: c.machine()}
	if offset, ok := c.clusterTime.Load().Agreed(); ok {
		resp.AgreedUnixMicros = offset.At(c.now())
	}
	return resp
}

func (c *Clock) observe(r liveness.ClockRound) {
	c.mu.Lock()
	defer c.mu.Unlock()
	r.Own = liveness.OffsetOf(c.machine(), c.now())
	c.clusterTime.Store(new(c.clusterTime.Load().Observe(r)))
}

// ReadClock implements nodepb.MembershipServer.
func (m *Members) ReadClock(context.Context, *nodepb.ReadClockRequest) (*nodepb.ReadClockResponse, error) {
	return m.cfg.Clock.Read(), nil
}

// watchClocks compares the clocks periodically, and more often while no majority of the clocks agrees.
func (m *Members) watchClocks() {
	wrong := false
	backoff := base.Backoff{Min: clockRetry, Max: clockInterval}
	for retry := clockRetry; ; retry = backoff.Next(retry) {
		m.compareClocks(m.ctx, false /* untilKnown */)
		if offset := m.cfg.Clock.Offset(); wrong != (offset != 0) {
			wrong = !wrong
			logClock(m.cfg.Logger, offset)
		}
		pause, changed := retry, m.nodesChanged
		if _, agreed := m.cfg.Clock.clusterTime.Load().Agreed(); agreed {
			pause, changed = periodic.Delay(m.disk.Node(), clockInterval), nil
		}
		select {
		case <-time.After(pause):
		case <-changed:
			retry = clockRetry
		case <-m.ctx.Done():
			return
		}
	}
}

func logClock(log *slog.Logger, offset time.Duration) {
	if offset == 0 {
		log.Info("this machine's clock agrees with the other nodes again")
		return
	}
	log.Warn("this machine's clock is wrong: using the time of the other nodes", "ahead", offset.Round(time.Second))
}

// settleClock makes sure that the node has a time that it can rely on. It is called when the cluster has a quorum, and
// before clients are served. If no node answers even then, this node is the quorum, and must rely on its own clock.
func (m *Members) settleClock(ctx context.Context) {
	known := &m.cfg.Clock.clusterTime
	if !known.Load().Known() {
		m.compareClocks(ctx, true /* untilKnown */)
	}
	if !known.Load().Known() {
		m.cfg.Clock.observe(liveness.ClockRound{})
	}
}

// compareClocks reads the clocks of some other nodes. With untilKnown, it returns as soon as the cluster's time is
// known.
func (m *Members) compareClocks(ctx context.Context, untilKnown bool) {
	type answer struct {
		resp    *nodepb.ReadClockResponse
		err     error
		arrival base.Instant
	}
	clock, peers := m.cfg.Clock, m.clockPeers()
	answers := make(chan answer, len(peers))
	var calls sync.WaitGroup
	defer calls.Wait()
	ctx, cancel := context.WithTimeout(ctx, clockTimeout)
	defer cancel()
	began := clock.now()
	for _, id := range peers {
		calls.Go(func() {
			resp, err := nodepb.NewMembershipClient(m.transport.Conn(id)).ReadClock(ctx, &nodepb.ReadClockRequest{})
			answers <- answer{resp, err, clock.now()}
		})
	}
	round := liveness.ClockRound{Silent: len(peers)}
	clock.observe(round)
	for range peers {
		if untilKnown && clock.clusterTime.Load().Known() {
			return
		}
		a := <-answers
		if a.err != nil || a.arrival.Sub(began) > clockTimeout {
			continue
		}
		// Assume that the clock was read when the answer arrived. A delay then makes the peer's clock seem behind,
		// never ahead.
		round.Others = append(round.Others, liveness.OffsetOf(a.resp.UnixMicros, a.arrival))
		if a.resp.AgreedUnixMicros != 0 {
			round.Agreed = append(round.Agreed, liveness.OffsetOf(a.resp.AgreedUnixMicros, a.arrival))
		}
		round.Silent--
		assert.Debug(round.Silent+len(round.Others) == len(peers), "a clock is counted twice, or not at all")
		clock.observe(round)
	}
}

// clockPeers returns the members that follow this node on the ring of ids, preferring those that are up.
func (m *Members) clockPeers() []base.NodeID {
	var up, down []base.NodeID
	self := m.disk.Node()
	for _, r := range m.Nodes() {
		switch id := base.NodeID(r.NodeId); {
		case id == self || liveness.IsFinal(r.State):
		case m.Down(id):
			down = append(down, id)
		default:
			up = append(up, id)
		}
	}
	slices.SortFunc(up, func(a, b base.NodeID) int { return cmp.Compare(a-self, b-self) }) // lower ids wrap around
	return append(up, down...)[:min(len(up)+len(down), maxClockPeers)]
}
