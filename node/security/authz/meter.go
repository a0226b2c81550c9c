package authz

import (
	"cmp"
	"context"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
)

// meter tracks the load that one user, or all users together, put on a keyspace through this node.
type meter struct {
	mu               sync.Mutex
	streams, watches int64
	requests, bytes  tokenBucket
	rates            limits // the limits under which requests and bytes were charged
}

// meterKey selects a meter. An empty name stands for all users.
type meterKey struct {
	keyspace base.KeyspaceID
	name     string
}

// limits is clusterpb.Limits with the defaults filled in. 0: unlimited.
type limits struct{ requests, bytes, streams, watches uint64 }

// tokenBucket is a rate limiter that can go into debt, since the size of a response is known only afterwards. Costs are
// expressed as the time that the bucket needs to refill. The zero value is a full bucket.
type tokenBucket struct {
	fullAt time.Time // the time at which the bucket is full again
}

// delay returns the time until the bucket has tokens again, or 0 if it has some now. burst is the bucket's capacity.
func (a *tokenBucket) delay(now time.Time, burst time.Duration) time.Duration {
	if a.fullAt.Before(now) {
		return 0
	}
	return max(0, a.fullAt.Sub(now)-burst+1)
}

// take removes cost from the bucket. A negative cost is a refund.
func (a *tokenBucket) take(now time.Time, cost time.Duration) {
	if a.fullAt.Before(now) {
		a.fullAt = now
	}
	a.fullAt = a.fullAt.Add(cost)
}

// costOf returns the time that a bucket needs to gain n tokens, at a rate per second. The rate 0 is unlimited.
func costOf(n int, rate uint64) time.Duration {
	if rate == 0 {
		return 0
	}
	return time.Duration(float64(n) / float64(rate) * float64(time.Second))
}

// The indexes of Pass.meters.
const (
	userMeter = iota
	keyspaceMeter
)

// limits returns the current limits for one of the call's meters.
func (p *Pass) limits(index int) limits {
	d := p.latestDecision.Load()
	var set *clusterpb.Limits
	var defaults limits
	if index == userMeter || p.isUnnamedClient() {
		defaults = limits{streams: DefaultStreams, watches: DefaultWatches}
	}
	if index == keyspaceMeter {
		set = d.rules.realmRecord(p.Keyspace).GetLimits()
	} else if d.user != nil {
		set = d.user.Limits
	}
	return limits{
		set.GetRequestsPerSecond(), set.GetBytesPerSecond(), cmp.Or(set.GetStreams(), defaults.streams),
		cmp.Or(set.GetWatches(), defaults.watches),
	}
}

// isUnnamedClient reports whether the caller is a client without TLS or a login. All such clients of a keyspace share
// the default limits of one user.
func (p *Pass) isUnnamedClient() bool {
	return p.Caller.Kind == caller.Insecure && p.Method.Etcd && p.firstDecision.user == nil
}

// startMeters counts the call. Nodes and admins have no limits, so that the cluster keeps running and can be repaired.
func (p *Pass) startMeters() error {
	d := &p.firstDecision
	if p.Caller.Kind == caller.Joiner || p.Caller.Kind != caller.Insecure && d.permissions&Admin != 0 {
		return nil
	}
	name := p.Caller.Name
	if d.user != nil {
		name = d.user.Name
	}
	if name != "" {
		if err := p.startMeter(userMeter, name); err != nil {
			return err
		}
	}
	if d.rules.realmRecord(p.Keyspace).GetLimits() == nil && !p.isUnnamedClient() {
		return nil
	}
	return p.startMeter(keyspaceMeter, "" /* all users */)
}

func (p *Pass) startMeter(index int, name string) error {
	key, l := meterKey{p.Keyspace, name}, p.limits(index)
	found, ok := p.guard.meters.Load(key)
	if !ok {
		found, _ = p.guard.meters.LoadOrStore(key, &meter{})
	}
	m := found.(*meter)
	p.meters[index] = m
	m.mu.Lock()
	m.streams++
	over := l.streams > 0 && uint64(m.streams) > l.streams
	m.mu.Unlock()
	if over {
		return p.refuse(&base.Throttled{What: "limit of streams", RetryAfter: rateBurst})
	}
	return nil
}

func (p *Pass) stopMeters() {
	watches := p.watches.Swap(passEnded)
	assert.Debug(watches >= 0, "a call ends twice, or has dropped more watches than it has added")
	for _, m := range p.meters {
		if m != nil {
			m.mu.Lock()
			assert.Debug(m.streams > 0, "a call leaves a meter that has not counted it")
			m.streams, m.watches = m.streams-1, m.watches-watches
			m.mu.Unlock()
		}
	}
}

// passEnded is stored in Pass.watches when the call ends, and keeps that counter negative. The goroutines of a stream
// may outlive its pass, and must then leave the meters alone.
const passEnded = -1 << 62

// forgetMeters drops the idle meters of users that no longer exist.
func (g *Guard) forgetMeters(r *rules) {
	for k, v := range g.meters.Range {
		key, m := k.(meterKey), v.(*meter)
		m.mu.Lock()
		if m.streams == 0 && r.user(key.keyspace, key.name) == nil {
			g.meters.Delete(key)
		}
		m.mu.Unlock()
	}
}

// meterRequest charges a request. If the caller exceeds a rate limit, a unary call is refused, and a stream is slowed
// down.
func (p *Pass) meterRequest(ctx context.Context, req any) error {
	for {
		wait := p.reserve(1 /* requests */)
		if wait == 0 {
			p.chargeBytes(req)
			return nil
		}
		if p.Request != nil {
			return p.refuse(&base.Throttled{What: "limit of requests or bytes per second", RetryAfter: wait})
		}
		if err := pause(ctx, min(wait, rateBurst)); err != nil { // the limits may change
			return err
		}
	}
}

func (p *Pass) meterResponse(resp any) { p.chargeBytes(resp) }

// MeterSend charges a message that a stream is about to send, and waits while the caller exceeds a rate limit. It fails
// once the context from MarkLongLived has ended.
func (p *Pass) MeterSend(ctx context.Context, msg any) error {
	for wait := p.reserve(0 /* requests */); wait > 0; wait = p.reserve(0 /* requests */) {
		if err := pause(ctx, min(wait, rateBurst)); err != nil {
			return err
		}
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	p.meterResponse(msg)
	return nil
}

// reserve charges a number of requests if the caller is within its rates. Otherwise, it returns how long the caller has
// to wait. It holds the locks of all meters, in the order of their indexes, so that concurrent calls cannot spend the
// same token.
func (p *Pass) reserve(requests int) (wait time.Duration) {
	limited := make([]*meter, 0, len(p.meters))
	for index, m := range p.meters {
		if m == nil {
			continue
		}
		l := p.limits(index)
		if l.requests == 0 && l.bytes == 0 {
			continue
		}
		m.mu.Lock()
		limited = append(limited, m)
		if m.rates != l {
			// Forget the debts from the previous limits, so that a raised limit takes effect at once.
			m.rates, m.requests, m.bytes = l, tokenBucket{}, tokenBucket{}
		}
		now := time.Now()
		wait = max(wait, m.requests.delay(now, rateBurst), m.bytes.delay(now, rateBurst))
	}
	for _, m := range limited {
		if wait == 0 {
			m.requests.take(time.Now(), costOf(requests, m.rates.requests))
		}
		m.mu.Unlock()
	}
	return wait
}

// chargeBytes adds the size of a message to the meters.
func (p *Pass) chargeBytes(msg any) {
	for index, m := range p.meters {
		if m == nil {
			continue
		}
		rate := p.limits(index).bytes
		if rate == 0 {
			continue
		}
		cost := costOf(sizeOf(msg), rate)
		m.mu.Lock()
		m.bytes.take(time.Now(), cost)
		m.mu.Unlock()
	}
}

// sizeOf returns the size of a message, which may be encoded already.
func sizeOf(msg any) int {
	switch m := msg.(type) {
	case proto.Message:
		return proto.Size(m)
	case interface{ Len() int }:
		return m.Len()
	}
	return 0
}

// AddWatch counts a watch against the caller's limits. keyBytes is the size of its key and range end. If a limit is
// exceeded, AddWatch returns an error, but still counts the watch. The watch counts with the returned weight, which is
// 1 for usual keys, until DropWatch or End.
func (p *Pass) AddWatch(keyBytes int) (weight int64, err error) {
	weight = 1 + int64(keyBytes/watchKeyBytes)
	if p.countWatches(weight) {
		err = p.refuse(&base.Throttled{What: "limit of watches", RetryAfter: rateBurst})
	}
	return weight, err
}

// DropWatch reports that a watch has ended.
func (p *Pass) DropWatch(weight int64) { p.countWatches(-weight) }

// countWatches adds n to the meters' counts of watches, and reports whether a limit is now exceeded.
func (p *Pass) countWatches(n int64) (over bool) {
	if p.watches.Add(n) < 0 {
		return false
	}
	for index, m := range p.meters {
		if m != nil {
			limit := p.limits(index).watches
			m.mu.Lock()
			m.watches += n
			over = over || limit > 0 && m.watches > 0 && uint64(m.watches) > limit
			m.mu.Unlock()
		}
	}
	return over
}

// pause waits for d, or until ctx ends.
func pause(ctx context.Context, d time.Duration) error {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
