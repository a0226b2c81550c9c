package shards

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

// These constants describe the condition of a copy that leadership.Probe has found to be cut off.
const (
	cutOffKind   = "cut-off"
	cutOffReason = "other nodes of the shard cannot connect to the port of this database; check the firewall"
)

// prober finds out whether the local database is cut off although its node is not. It probes when a leader
// lacks followers, and when the copy may win a failover. It sends no message while the followers acknowledge writes.
type prober struct {
	copy   *copyState
	inSync *inSyncSet

	// copy.mu guards these fields.
	// mayProbe and mayProbeAgain cache leadership.MayProbe without and with neverReached, because the descriptor of a
	// hibernated replica is on disk.
	mayProbe, mayProbeAgain bool

	hasSet    bool      // the shard has an in-sync set
	running   bool      // a goroutine is executing run
	restUntil time.Time // see probeRest
	// effect is Blocked for a leader that is cut off from a quorum, and Unfit for any other copy that is cut off.
	// Invariant: effect != Notice implies running.
	effect shard.Effect
}

// reach is the result of a probe.
type reach uint8

const (
	reached   reach = iota // or unknown
	unreached              // see leadership.Probe.Unreached
	cutOff                 // see leadership.Probe.Result
)

// ownPort remembers when another node has last reached the local database of a group. It is safe for concurrent use.
type ownPort struct {
	mu        sync.Mutex // held during a probe, so that concurrent elections share it
	result    reach
	checkedAt time.Time
}

// cache records what the prober needs to know about the descriptor. copy.mu is held.
func (p *prober) cache(d *metapb.RangeDescriptor) {
	p.mayProbe = leadership.MayProbe(d, false /* neverReached */)
	p.mayProbeAgain = leadership.MayProbe(d, true /* neverReached */)
	p.hasSet = desc.HasInSyncSet(d)
}

// isRunning reports whether the copy may be the one at fault, and so should not blame others. copy.mu is held.
func (p *prober) isRunning() bool { return p.running && p.effect != shard.Unfit }

// obstacle returns why the copy should not take over, or "". copy.mu is held.
func (p *prober) obstacle() string {
	if p.effect != shard.Notice {
		return cutOffReason
	}
	return ""
}

// addCondition returns the conditions of the copy's storage together with the prober's. copy.mu is held.
func (p *prober) addCondition(all shard.Conditions) shard.Conditions {
	return all.With(cutOffKind, p.effect, p.obstacle())
}

// finding returns the effect of what the prober has found.
func (p *prober) finding() metapb.Effect {
	p.copy.mu.Lock()
	defer p.copy.mu.Unlock()
	return metapb.Effect(p.effect)
}

// lacksFollowers reports whether the copy leads, but may be unable to acknowledge writes. copy.mu is held.
func (p *prober) lacksFollowers() bool {
	c := p.copy
	switch {
	case !c.role.leads, !p.mayProbe && !(p.mayProbeAgain && p.effect != shard.Notice):
		return false
	case c.status.FollowersOutdated && c.serving.Load() != nil:
		return true
	case p.hasSet:
		return slices.ContainsFunc(c.status.Followers, func(f shard.Follower) bool { return f.Stalled })
	case c.serving.Load() == nil: // any new leader lacks followers at first
		return p.effect != shard.Notice && c.action == leadership.Lead
	}
	return len(caughtUp(&c.status)) == 0
}

// onStatus reports whether a new status calls for a probe. The caller must then start run. copy.mu is held.
func (p *prober) onStatus() (start bool) {
	start = !p.running && p.lacksFollowers() && !time.Now().Before(p.restUntil)
	p.running = p.running || start
	return start
}

// probeCandidate finds out in the background whether the other nodes can connect to a copy that may win a failover. The
// channel reports that none can. A later probe would be too late: once the copy has written the first record of its
// epoch, it may be the only safe one.
func (p *prober) probeCandidate(f leadership.Facts) <-chan bool {
	c := p.copy
	isUnreached := make(chan bool, 1)
	last := f.Descriptor.ShardLeader
	isFailover := f.Leads && last != nil && !last.Closed && desc.ModeOf(f.Descriptor) != desc.ModeDataless
	probe := func() {
		port := &c.group.port
		port.mu.Lock()
		if time.Since(port.checkedAt) >= reachedTTL {
			port.result = p.probe(f.Descriptor)
			port.checkedAt = time.Now()
		}
		result := port.result
		port.mu.Unlock()
		if result != reached {
			p.onUnreached()
		}
		isUnreached <- result != reached
	}
	if !isFailover || c.group == nil || !c.host.spawn(probe) {
		isUnreached <- false
	}
	return isUnreached
}

// onUnreached makes the copy unfit until another node reaches it.
func (p *prober) onUnreached() {
	c := p.copy
	c.mu.Lock()
	start := !p.running
	p.running, p.effect = true, max(p.effect, shard.Unfit)
	c.mu.Unlock()
	c.group.monitor.notify(c.shard)
	if start {
		c.host.spawn(p.run)
	}
}

// run probes for as long as the database is cut off, and reports that as a condition.
func (p *prober) run() {
	c := p.copy
	defer p.finish()
	for {
		began := time.Now()
		result := p.probe(c.descriptor())
		effect, interval := shard.Notice, cutOffInterval
		c.mu.Lock()
		switch {
		case result == cutOff && p.lacksFollowers():
			effect, interval = shard.Blocked, probeInterval
		case result != reached && p.effect != shard.Notice:
			effect = shard.Unfit
		}
		changed := effect != shard.Notice && effect != p.effect
		if changed {
			p.effect = effect
		}
		c.mu.Unlock()
		if effect == shard.Notice {
			return
		}
		if changed {
			c.group.monitor.notify(c.shard)
		}
		select {
		case <-time.After(interval - time.Since(began)):
		case <-c.host.ctx.Done():
			return
		}
	}
}

// finish ends the obstacle, and lets the leader remove the followers that are still stalled.
func (p *prober) finish() {
	c := p.copy
	c.mu.Lock()
	wasCutOff := p.effect != shard.Notice
	p.running, p.effect = false, shard.Notice
	p.restUntil = time.Now().Add(probeRest)
	c.mu.Unlock()
	if wasCutOff {
		c.group.monitor.notify(c.shard)
	}
	p.inSync.review()
}

// probe carries out one leadership.Probe. d is nil if the replica is gone.
func (p *prober) probe(d *metapb.RangeDescriptor) reach {
	c := p.copy
	own := desc.ReplicaOn(d, c.host.node)
	if own == nil {
		return reached
	}
	ctx, cancel := context.WithTimeout(c.host.ctx, probeTimeout)
	defer cancel()
	type answer struct {
		node    base.NodeID
		reached []base.ReplicaID
	}
	// Only the probe of a candidate can give an asynchronous copy a finding, and that ends once a node reaches it.
	probe := leadership.NewProbe(d, base.ReplicaID(own.ReplicaId), p.finding() >= leadership.Unfit)
	answers := make(chan answer, len(d.Replicas))
	awaitsQuorum := c.serving.Load() != nil // a candidate must not wait for the node that has failed
	req := &nodepb.ProbeCopiesRequest{RangeId: uint64(c.id), ReplicaId: own.ReplicaId, Listens: p.listens(ctx)}
	c.mu.Lock()
	mayBeOverloaded := c.status.FollowersOutdated && !req.Listens
	c.mu.Unlock()
	if mayBeOverloaded { // no node reaches a database whose queue of connections is full, so its agent must judge it
		return reached
	}
	for _, node := range probe.Nodes() {
		if !awaitsQuorum && !c.host.store.SupportedBy(node) {
			answers <- answer{node: node}
			continue
		}
		c.host.wg.Go(func() {
			// A node that does not answer has reached no copy.
			resp, _ := nodepb.NewShardsClient(c.host.router.Conn(node)).ProbeCopies(ctx, req)
			a := answer{node: node}
			for _, id := range resp.GetReached() {
				a.reached = append(a.reached, base.ReplicaID(id))
			}
			answers <- a
		})
	}
	for {
		isCutOff, cutOffIsFinal := probe.Result()
		isUnreached, unreachedIsFinal := probe.Unreached()
		switch {
		case isCutOff:
			return cutOff
		case isUnreached && unreachedIsFinal:
			return unreached
		case unreachedIsFinal && (cutOffIsFinal || !awaitsQuorum):
			return reached
		}
		a := <-answers
		probe.OnAnswer(a.node, a.reached)
	}
}

// listens reports whether the local database accepts connections from its own machine.
func (p *prober) listens(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, probeOwnDialTimeout)
	defer cancel()
	return p.dial(ctx, p.copy.group.Endpoint) == nil
}

// answer is the other side of probe. It returns the copies whose databases this node reaches, but stops looking once
// it has reached that of the suspect.
//
// A refused connection counts as reaching the suspect, unless its database is known to listen. A database need not
// listen at its endpoint for each shard: PostgreSQL's shards other than the first use the following ports.
func (p *prober) answer(ctx context.Context, req *nodepb.ProbeCopiesRequest) (reached []uint64) {
	c, suspect := p.copy, req.ReplicaId
	ctx, cancel := context.WithTimeout(ctx, probeDialTimeout)
	defer cancel()
	type result struct {
		replica            uint64
		reached, isUnknown bool
	}
	d := c.descriptor()
	if desc.Replica(d, base.ReplicaID(suspect)) == nil {
		return nil
	}
	copies := slices.DeleteFunc(slices.Clone(d.Replicas), func(r *metapb.Replica) bool { return r.Kind != desc.Copy })
	results := make(chan result, len(copies))
	for _, r := range copies {
		endpoint := c.host.endpoint(c.groupName, r.NodeId)
		if endpoint == "" && r.ReplicaId == suspect {
			return nil // without an attempt, this node must not count against the suspect
		}
		mayRefuse := r.ReplicaId == suspect && !req.Listens
		go func() {
			err := p.dial(ctx, endpoint)
			isReached := err == nil || mayRefuse && errors.Is(err, syscall.ECONNREFUSED)
			results <- result{r.ReplicaId, isReached, errors.Is(err, errNameDenied)}
		}()
	}
	for range copies {
		if r := <-results; r.reached {
			reached = append(reached, r.replica)
		} else if r.isUnknown && r.replica == suspect {
			return nil
		}
		if slices.Contains(reached, suspect) {
			break
		}
	}
	return reached
}

// errNameDenied means that a probe proves nothing: a stranger may have taken the last known address of the endpoint.
var errNameDenied = errors.New("the host name of the endpoint does not exist")

// dial opens a TCP connection, and closes it again.
func (p *prober) dial(ctx context.Context, endpoint string) error {
	conn, err := p.copy.host.hosts.Dial(ctx, endpoint)
	if err == nil {
		_ = conn.Close() // nothing was sent
	}
	if host, _, _ := net.SplitHostPort(endpoint); p.copy.host.hosts.IsDenied(host) {
		return errNameDenied
	}
	return err
}
