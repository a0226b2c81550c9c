package lessor_test

import (
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/lessor"
)

// succession is a range with one lease, and one leader after another.
type succession struct {
	lessor     *lessor.Lessor
	now        base.Instant
	clock      *kvpb.LeaseClock
	record     *kvpb.LeaseRecord
	unapplied  []*kvpb.LeaseCheckpoint
	unanswered []*kvpb.LeaseCheckpoint
	proposed   int
	expired    bool
}

func newSuccession(ttl time.Duration) *succession {
	s := &succession{record: &kvpb.LeaseRecord{Id: 1, GrantedRevision: 1, Ttl: int64(ttl / time.Second)}}
	s.elect(0 /* recovery */)
	return s
}

func (s *succession) elect(recovery uint64) {
	s.lessor, s.unapplied, s.unanswered = lessor.New(s.now, s.clock), nil, nil
	s.lessor.SetRecovery(recovery)
	s.lessor.Load([]*kvpb.LeaseRecord{s.record}, s.now)
	s.step(0)
}

func (s *succession) step(d time.Duration) {
	s.now = s.now.Add(d)
	revokes, _ := s.lessor.Step(s.now, base.Never)
	s.expired = s.expired || len(revokes) > 0
	s.propose(s.lessor.Checkpoint())
}

func (s *succession) propose(c *kvpb.LeaseCheckpoint) {
	if c != nil {
		s.unapplied, s.unanswered = append(s.unapplied, c), append(s.unanswered, c)
		s.proposed++
	}
}

func (s *succession) apply(i int) {
	c := s.unapplied[i]
	s.unapplied = slices.Delete(s.unapplied, i, i+1)
	isNew := c.Clock.Checkpoint > s.clock.GetCheckpoint()
	if isNew {
		s.clock = c.Clock
		for _, l := range c.Leases {
			s.record.Expiry = nil
			if l.ExpiresAtNanos != 0 {
				s.record.Expiry = &kvpb.LeaseExpiry{Time: &kvpb.LeaseExpiry_AtNanos{AtNanos: l.ExpiresAtNanos}}
			}
		}
	}
	s.answer(c, isNew)
}

func (s *succession) answer(c *kvpb.LeaseCheckpoint, applied bool) {
	if i := slices.Index(s.unanswered, c); i >= 0 {
		s.unanswered = slices.Delete(s.unanswered, i, i+1)
		s.lessor.CheckpointDone(c, applied)
	}
}

// run lets time pass without faults, until the lease expires.
func (s *succession) run(d time.Duration) {
	for end := s.now.Add(d); s.now < end && !s.expired; {
		s.step(lessor.LessorInterval)
		for len(s.unapplied) > 0 {
			s.apply(0)
		}
	}
}

// Checkpoints are delayed, reordered, lost, or applied after their time-out. At every moment, a new leader would give
// the lease at least the time that its client was promised.
func TestCheckpointsNeverShortenLease(t *testing.T) {
	const ttl = 20 * time.Second
	rapid.Check(t, func(t *rapid.T) {
		s := newSuccession(ttl)
		promised := s.now.Add(ttl)
		for _, action := range rapid.SliceOfN(rapid.IntRange(0, 7), 200, 200).Draw(t, "actions") {
			switch {
			case action == 0:
				s.step(lessor.MaxStepGap)
			case action <= 2:
				if kept, _ := s.lessor.KeepAlive(1, s.now); kept > 0 && !s.lessor.HasExpiry(1) {
					promised = s.now.Add(ttl)
				}
			case action == 3:
				s.propose(s.lessor.HandOver(s.now, base.Never))
			case action <= 5 && len(s.unapplied) > 0:
				s.apply(rapid.IntRange(0, len(s.unapplied)-1).Draw(t, "checkpoint"))
			case action == 6 && len(s.unanswered) > 0:
				s.answer(s.unanswered[0], false /* applied */)
			case action == 7:
				s.elect(0 /* recovery */)
			}
			next := *s
			next.elect(0 /* recovery */)
			if left, _ := next.lessor.Remaining(1, s.now); left < promised.Sub(s.now) {
				t.Fatalf("a new leader gives the lease %s, want at least %s", left, promised.Sub(s.now))
			}
		}
	})
}

func TestLeaseEndsUnderChangingLeaders(t *testing.T) {
	for _, c := range []struct {
		ttl, tenure, latest time.Duration
		planned             bool
	}{
		{8 * time.Second, lessor.LessorInterval, 8 * time.Second, true},
		{time.Hour, 7 * time.Minute, time.Hour, true},
		{8 * time.Second, 1750 * time.Millisecond, 14 * time.Second, false},
		{time.Hour, 20 * time.Second, time.Hour * 8 / 7, false},
		{time.Hour, 7 * time.Minute, time.Hour + 9*lessor.MaxCheckpointInterval, false},
	} {
		s := newSuccession(c.ttl)
		for !s.expired && s.now.Sub(0) <= c.latest {
			s.run(c.tenure)
			if c.planned {
				s.propose(s.lessor.HandOver(s.now, base.Never))
				s.apply(0)
			}
			s.elect(0 /* recovery */)
		}
		if lived := s.now.Sub(0); lived < c.ttl || lived > c.latest {
			t.Errorf("TTL %s, a new leader every %s: lived for %s, want at most %s", c.ttl, c.tenure, lived, c.latest)
		}
	}
}

func TestCheckpointsAreRare(t *testing.T) {
	renewed, abandoned := newSuccession(time.Minute), newSuccession(time.Hour)
	for range 180 {
		renewed.lessor.KeepAlive(1, renewed.now)
		renewed.run(20 * time.Second)
	}
	abandoned.run(time.Hour)
	if renewed.proposed != 0 || abandoned.proposed > 150 {
		t.Errorf("got %d checkpoints in an hour for a renewed lease and %d for an abandoned one, want 0 and up to 150",
			renewed.proposed, abandoned.proposed)
	}
}

func TestRecoveryVoidsExpiry(t *testing.T) {
	s := newSuccession(time.Minute)
	s.run(30 * time.Second)
	s.elect(1 /* recovery */)
	if left, _ := s.lessor.Remaining(1, s.now); left != time.Minute {
		t.Errorf("got %s, want the whole TTL", left)
	}
}
