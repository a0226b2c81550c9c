package support

import (
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// Supporter tracks the support that this node has promised to others.
type Supporter struct {
	cfg      Config
	started  base.Instant
	promises map[base.NodeID]*promise
	order    []base.NodeID
}

// promise is the support for one requester. It is kept after its end, because epochs must not repeat.
type promise struct {
	incarnation base.Incarnation // of the requester
	epoch       uint64
	until       base.Instant // on this node's clock
	live        bool         // not withdrawn

	duration    time.Duration // length of support that the last request asked for
	refused     bool          // a connection was refused or reset since the last request
	silentSince base.Instant  // set when the support is withdrawn; see Ended.SilentSince
}

// Cause is the evidence that a leader is gone.
type Cause uint8

// Causes. Followers wait for their leader to return only if the cause is Silent.
const (
	Silent    Cause = iota // no request has arrived: the node may be paused, overloaded, cut off or dead
	Refused                // the node is silent, and its machine has refused or reset a connection
	Restarted              // a new incarnation has sent a request
	Released               // the leader of one range has stepped down; a Supporter never reports this
)

// Ended reports the end of a period of support. Fortifications for that node under that token are void. An end with the
// cause Silent is reported a second time if a more definite cause becomes known.
type Ended struct {
	Node  base.NodeID
	Token Token
	Cause Cause
	// SilentSince is when the requester's next request was due. If this node calls Withdraw late, SilentSince is later
	// by the same amount, so that a local pause does not count against the requester.
	SilentSince base.Instant
}

// NewSupporter returns the Supporter of a node that starts at now. It does not know the promises of earlier processes.
func NewSupporter(cfg Config, now base.Instant) (*Supporter, error) {
	cfg.EnsureDefaults()
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	return &Supporter{cfg: cfg, started: now, promises: make(map[base.NodeID]*promise)}, nil
}

// OnRequest handles a request for support, and also returns the promises that have ended: expired promises, and any
// promise to an earlier incarnation of the requester. A rejected request returns an error and changes nothing, except
// that expired support is withdrawn.
func (s *Supporter) OnRequest(now base.Instant, from base.NodeID, q Request) (Answer, []Ended, error) {
	if from == 0 || from == s.cfg.Self || q.Incarnation == 0 {
		return Answer{}, nil, fmt.Errorf("invalid support request from %s, incarnation %d", from, q.Incarnation)
	}
	if q.Duration <= 0 || q.Duration > s.cfg.MaxDuration {
		return Answer{}, nil, fmt.Errorf("support request from %s: duration %s exceeds the maximum %s",
			from, q.Duration, s.cfg.MaxDuration)
	}
	ended := s.Withdraw(now)
	p := s.promises[from]
	if p == nil {
		p = &promise{}
		s.promises[from] = p
		s.order = append(s.order, from)
		slices.Sort(s.order)
	}
	switch {
	case q.Incarnation < p.incarnation:
		return Answer{}, ended, fmt.Errorf("support request from %s: incarnation %d is outdated", from, q.Incarnation)
	case q.Incarnation > p.incarnation:
		if p.epoch > 0 {
			ended = append(ended, Ended{from, s.token(p), Restarted, now})
		}
		p.incarnation, p.live = q.Incarnation, false
	}
	if !p.live {
		p.epoch++
		p.live, p.until = true, 0
	}
	p.until, p.duration, p.refused = max(p.until, now.Add(q.Duration)), q.Duration, false
	return Answer{q.Incarnation, q.Seq, s.token(p)}, ended, nil
}

// Withdraw ends all expired support. Until Withdraw is called, expired support remains in force, and the method
// Supports still returns it.
func (s *Supporter) Withdraw(now base.Instant) (ended []Ended) {
	for _, id := range s.order {
		p := s.promises[id]
		if p.live && p.until < now {
			// The next request was due after half of the duration at the latest (see Config.Validate).
			p.live, p.silentSince = false, now.Add(-p.duration/2)
			ended = append(ended, s.ended(id, p))
		}
	}
	return ended
}

// OnRefused records that the machine of a node has refused or reset a connection. If the support for that node has
// already ended, OnRefused reports the end again with the new cause. It never shortens a promise, because a firewall
// may refuse connections to a node that is still running.
func (s *Supporter) OnRefused(id base.NodeID) []Ended {
	p := s.promises[id]
	if p == nil || p.refused {
		return nil
	}
	p.refused = true
	if p.live {
		return nil
	}
	return []Ended{s.ended(id, p)}
}

// Silence returns what is known about a node that may have stopped. withdrawn reports whether the support for the node
// has ended. If it has not, only the Cause of the result is meaningful.
func (s *Supporter) Silence(id base.NodeID) (_ Ended, withdrawn bool) {
	p := s.promises[id]
	if p == nil {
		return Ended{}, false
	}
	return s.ended(id, p), !p.live
}

func (s *Supporter) ended(id base.NodeID, p *promise) Ended {
	e := Ended{Node: id, Token: s.token(p), SilentSince: p.silentSince}
	if p.refused {
		e.Cause = Refused
	}
	return e
}

func (s *Supporter) token(p *promise) Token { return Token{s.cfg.Incarnation, p.epoch} }

// NextEnd returns the time at which the first promise expires without further requests.
func (s *Supporter) NextEnd() base.Instant {
	next := base.Never
	for _, id := range s.order {
		if p := s.promises[id]; p.live {
			next = min(next, p.until+1)
		}
	}
	return next
}

// Supports returns the token of the current support for a node and the supported incarnation, or false if there is
// none.
func (s *Supporter) Supports(id base.NodeID) (Token, base.Incarnation, bool) {
	p := s.promises[id]
	if p == nil || !p.live {
		return Token{}, 0, false
	}
	return s.token(p), p.incarnation, true
}

// Silent reports whether promises of earlier processes of this node may still be in force, so that the node must
// neither vote nor campaign. This package's model test uses it. In a node, raftgroup.Config.SilenceLimit enforces the
// same rule.
func (s *Supporter) Silent(now base.Instant) bool { return now.Sub(s.started) <= s.cfg.MaxDuration }
