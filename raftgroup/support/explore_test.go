package support

import (
	"flag"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// This file explores exhaustively, up to a bound, what can happen to a promise of support. It uses the real Requester
// and Supporter, a network that delays, loses, duplicates and reorders messages, two clocks whose rates may change at
// every step between the two extremes, restarts of both nodes, and a range. The requester's node leads it in some term.
// The follower on the supporter's node is asked to fortify, responds, is released, and votes for another replica
// whenever it may. A quorum needs the vote of a node that the lease counts (doc.go), so it is sufficient that no node
// votes while the leader counts it.

// pairState is a state of the exploration. Times are on the clocks of the two nodes.
type pairState struct {
	requester Requester
	supporter Supporter
	clocks    [2]base.Instant
	inc       [2]base.Incarnation

	asks    []Request
	answers []Answer

	leads    bool // the leader has not stepped down
	released bool // it has stepped down and sent a release
	fort     *Token
	counted  *Token // token that the leader has received
	given    []Token
	voted    bool
}

func (p *pairState) clone() *pairState {
	c := *p
	c.requester.peers = map[base.NodeID]*peer{}
	for id, q := range p.requester.peers {
		x := *q
		x.inflight = slices.Clone(q.inflight)
		c.requester.peers[id] = &x
	}
	rand := *p.requester.rand
	c.requester.rand = &rand
	c.supporter.promises = map[base.NodeID]*promise{}
	for id, q := range p.supporter.promises {
		x := *q
		c.supporter.promises[id] = &x
	}
	c.supporter.order, c.requester.order = slices.Clone(p.supporter.order), slices.Clone(p.requester.order)
	c.asks, c.answers, c.given = slices.Clone(p.asks), slices.Clone(p.answers), slices.Clone(p.given)
	return &c
}

// key identifies a state: equal keys have the same future. Only differences between times matter.
func (p *pairState) key() string {
	var q peer
	if x := p.requester.peers[2]; x != nil {
		q = *x
	}
	var flying []string
	for _, f := range q.inflight {
		flying = append(flying, fmt.Sprint(f.seq, p.clocks[0]-f.sent))
	}
	prom := promise{}
	if x := p.supporter.promises[1]; x != nil {
		prom = *x
	}
	left := func(until, now base.Instant) base.Instant { return max(until-now, -1) }
	tok := func(t *Token) string {
		if t == nil {
			return "-"
		}
		return fmt.Sprint(*t)
	}
	return fmt.Sprint(q.token, left(q.until, p.clocks[0]), flying, prom.incarnation,
		prom.epoch, prom.live, left(prom.until, p.clocks[1]),
		min(p.clocks[1]-p.supporter.started, base.Instant(p.supporter.cfg.MaxDuration)+1), p.inc, p.asks, p.answers,
		p.leads, p.released, tok(p.fort), tok(p.counted), p.given, p.voted)
}

const (
	exploreUnit = 100 * ms // in true time
	exploreD    = 200 * time.Millisecond
	exploreMax  = 300 * time.Millisecond
)

func exploreConfig(node base.NodeID, inc base.Incarnation) Config {
	return Config{
		Self:         node,
		Incarnation:  inc,
		Interval:     100 * time.Millisecond,
		Duration:     exploreD,
		MaxDuration:  exploreMax,
		DiskLimit:    time.Hour,
		IdleInterval: 100 * time.Millisecond,
		IdleDuration: exploreD,
	}
}

func (p *pairState) startRequester() {
	p.inc[0]++
	r, err := NewRequester(exploreConfig(1, p.inc[0]), p.clocks[0])
	if err != nil {
		panic(err)
	}
	r.SetPeers(p.clocks[0], []base.NodeID{2})
	p.requester = *r
}

func (p *pairState) startSupporter() {
	p.inc[1]++
	s, err := NewSupporter(exploreConfig(2, p.inc[1]), p.clocks[1])
	if err != nil {
		panic(err)
	}
	p.supporter, p.fort = *s, nil
}

// leased reports whether the leader counts on the follower.
func (p *pairState) leased() bool {
	if !p.leads || p.counted == nil {
		return false
	}
	token, until := p.requester.Support(2)
	return token == *p.counted && p.clocks[0] < until
}

// next returns the states that can follow.
func (p *pairState) next(drift base.Instant) (out []*pairState) {
	do := func(f func(*pairState)) {
		c := p.clone()
		f(c)
		c.withdraw()
		out = append(out, c)
	}
	for _, rates := range [][2]base.Instant{{-1, -1}, {-1, 1}, {1, -1}, {1, 1}} {
		do(func(c *pairState) {
			for i := range c.clocks {
				c.clocks[i] += exploreUnit + rates[i]*exploreUnit*drift/1000
			}
		})
	}
	if len(p.asks) < 2 {
		do(func(c *pairState) {
			c.requester.nextRequestAt = c.clocks[0]
			c.requester.OnSynced(c.clocks[0])
			asks, _ := c.requester.DueRequests(c.clocks[0])
			c.asks = append(c.asks, asks[0].Request)
		})
	}
	for i := range p.asks {
		for _, keep := range []bool{false, true} { // it may be delivered again
			if keep && len(p.answers) > 0 {
				continue
			}
			do(func(c *pairState) { c.deliverAsk(i, keep) })
		}
	}
	for i := range p.answers {
		do(func(c *pairState) {
			c.requester.OnAnswer(c.clocks[0], 2, c.answers[i])
			c.answers = slices.Delete(c.answers, i, i+1)
		})
	}
	if p.inc[0] < 2 {
		do(func(c *pairState) { c.startRequester(); c.leads, c.counted = false, nil })
	}
	if p.inc[1] < 3 {
		do(func(c *pairState) { c.startSupporter() })
	}
	if p.leads {
		do(func(c *pairState) { c.fortify() })
		do(func(c *pairState) { c.leads, c.released = false, true })
	}
	for i := range p.given {
		do(func(c *pairState) {
			if c.leads {
				t := c.given[i]
				c.counted = &t
			}
			c.given = slices.Delete(c.given, i, i+1)
		})
	}
	if p.released && p.fort != nil {
		do(func(c *pairState) { c.fort = nil })
	}
	if !p.voted && p.fort == nil && !p.supporter.Silent(p.clocks[1]) {
		do(func(c *pairState) { c.voted = true })
	}
	return out
}

func (p *pairState) deliverAsk(i int, keep bool) {
	a, ended, err := p.supporter.OnRequest(p.clocks[1], 1, p.asks[i])
	p.end(ended)
	if err == nil && len(p.answers) < 2 {
		p.answers = append(p.answers, a)
	}
	if !keep {
		p.asks = slices.Delete(p.asks, i, i+1)
	}
}

// fortify delivers a FortifyRequest at once. A late one has the same effect as one that is sent late, or is refused.
func (p *pairState) fortify() {
	token, inc, ok := p.supporter.Supports(1)
	if !ok || inc != p.inc[0] || p.voted {
		return
	}
	p.fort = &token
	if len(p.given) < 2 {
		p.given = append(p.given, token)
	}
}

func (p *pairState) withdraw() { p.end(p.supporter.Withdraw(p.clocks[1])) }

func (p *pairState) end(ended []Ended) {
	for _, e := range ended {
		if p.fort != nil && *p.fort == e.Token {
			p.fort = nil
		}
	}
}

// explore visits all states up to a depth. It returns their number, and the first invalid one.
func explore(depth int, drift base.Instant) (states int, wrong string) {
	first := &pairState{clocks: [2]base.Instant{100_000 * ms, 7_000 * ms}, leads: true}
	first.startRequester()
	first.startSupporter()
	first.supporter.started -= base.Instant(exploreMax) + 1
	seen := map[string]bool{first.key(): true}
	level := []*pairState{first}
	for range depth {
		var below []*pairState
		for _, p := range level {
			for _, q := range p.next(drift) {
				k := q.key()
				if seen[k] {
					continue
				}
				seen[k] = true
				if q.voted && q.leased() {
					return len(seen), k
				}
				below = append(below, q)
			}
		}
		level = below
	}
	return len(seen), ""
}

// exploreTo is the number of events. A lease, its end and a vote need eight.
var exploreTo = flag.Int("explore", 8,
	"number of events that TestFollowersKeepPromisesInAllStates explores; each one multiplies the number of states by about four")

func TestFollowersKeepPromisesInAllStates(t *testing.T) {
	states, wrong := explore(*exploreTo, MaxDrift)
	t.Logf("%d states up to %d events", states, *exploreTo)
	if wrong != "" {
		t.Errorf("a follower voted while the leader counts on it: %s", wrong)
	}
	if states < 10_000 {
		t.Errorf("got only %d states", states)
	}
}

// TestExplorationDetectsExcessiveDrift: with clocks beyond the allowed drift, the exploration finds a broken promise.
func TestExplorationDetectsExcessiveDrift(t *testing.T) {
	if _, wrong := explore(9, 8*MaxDrift); wrong == "" {
		t.Error("found no broken promise with clocks that are wrong by 40 %")
	}
}
