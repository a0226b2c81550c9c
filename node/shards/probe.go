package shards

import (
	"context"
	"errors"
	"slices"
	"syscall"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/shard"
)

// cutOffReason is the obstacle of a copy that leadership.Probe has found to be cut off.
const cutOffReason = "most nodes of the shard cannot connect to the port of this database; check the firewall"

// prober finds out whether the local database is cut off although its node is not. It sends no message while the
// followers acknowledge writes.
type prober struct {
	copy   *copyState
	inSync *inSyncSet

	// copy.mu guards these fields.
	mayProbe  bool      // see leadership.MayProbe; cached, because the descriptor of a hibernated replica is on disk
	hasSet    bool      // the shard has an in-sync set
	running   bool      // a goroutine is executing run
	restUntil time.Time // see probeRest
	cutOff    bool      // the database has been cut off for failover_after, and still is
}

// cache records what the prober needs to know about the descriptor. copy.mu is held.
func (p *prober) cache(d *metapb.RangeDescriptor) {
	p.mayProbe, p.hasSet = leadership.MayProbe(d), desc.HasInSyncSet(d)
}

// isRunning reports whether the copy may be the one at fault, and so should not blame others. copy.mu is held.
func (p *prober) isRunning() bool { return p.running }

// obstacle returns why the copy should not take over, or "". copy.mu is held.
func (p *prober) obstacle() string {
	if p.cutOff {
		return cutOffReason
	}
	return ""
}

// leadDelay returns what the copy adds to its LeadDelay, so that an election prefers the other copies.
func (p *prober) leadDelay() time.Duration {
	p.copy.mu.Lock()
	defer p.copy.mu.Unlock()
	if p.cutOff {
		return longCallTimeout
	}
	return 0
}

// lacksFollowers reports whether the copy leads, but may be unable to acknowledge writes. copy.mu is held.
func (p *prober) lacksFollowers() bool {
	c := p.copy
	switch {
	case !p.mayProbe || !c.role.leads:
		return false
	case c.status.FollowersOutdated && c.serving.Load() != nil:
		return true
	case p.hasSet:
		return slices.ContainsFunc(c.status.Followers, func(f shard.Follower) bool { return f.Stalled })
	case c.serving.Load() == nil: // any new leader lacks followers at first
		return p.cutOff && c.action == leadership.Lead
	}
	return len(caughtUp(&c.status)) == 0
}

// onStatus reports whether a new status calls for a probe. The caller must then start run. copy.mu is held.
func (p *prober) onStatus() (start bool) {
	start = !p.running && p.lacksFollowers() && !time.Now().Before(p.restUntil)
	p.running = p.running || start
	return start
}

// run probes for as long as the database is cut off. It ends each epoch that has lacked followers for failover_after.
func (p *prober) run() {
	c := p.copy
	defer p.finish()
	for since := time.Now(); ; {
		began, d := time.Now(), c.descriptor()
		if !p.isCutOff(d) {
			return
		}
		failoverAfter := c.host.store.FailoverAfter(base.KeyspaceID(d.KeyspaceId))
		c.mu.Lock()
		lacksFollowers := p.lacksFollowers()
		due := lacksFollowers && time.Since(since) >= failoverAfter
		p.cutOff = p.cutOff || due
		cutOff := p.cutOff
		c.mu.Unlock()
		interval := probeInterval
		switch {
		case due:
			c.driver.onFailed(cutOffReason)
			c.group.monitor.notify(c.shard)
			since = time.Now()
		case lacksFollowers:
		case cutOff: // only the end of the obstacle is of interest
			interval = cutOffInterval
			since = began.Add(interval)
		default:
			return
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
	wasCutOff := p.cutOff
	p.running, p.cutOff = false, false
	p.restUntil = time.Now().Add(probeRest)
	c.mu.Unlock()
	if wasCutOff {
		c.group.monitor.notify(c.shard)
	}
	p.inSync.review()
}

// isCutOff carries out one leadership.Probe. d is nil if the replica is gone.
func (p *prober) isCutOff(d *metapb.RangeDescriptor) bool {
	c := p.copy
	own := desc.ReplicaOn(d, c.host.node)
	if own == nil {
		return false
	}
	ctx, cancel := context.WithTimeout(c.host.ctx, probeTimeout)
	defer cancel()
	type answer struct {
		node    base.NodeID
		reached []base.ReplicaID
	}
	probe := leadership.NewProbe(d, base.ReplicaID(own.ReplicaId))
	answers := make(chan answer, len(d.Replicas))
	req := &nodepb.ProbeCopiesRequest{RangeId: uint64(c.id), ReplicaId: own.ReplicaId, Listens: p.listens(ctx)}
	c.mu.Lock()
	mayBeOverloaded := c.status.FollowersOutdated && !req.Listens
	c.mu.Unlock()
	if mayBeOverloaded { // no node reaches a database whose queue of connections is full, so its agent must judge it
		return false
	}
	for _, node := range probe.Nodes() {
		c.host.wg.Go(func() {
			// A node that is down, or runs a release without this call, has reached no copy.
			resp, _ := nodepb.NewShardsClient(c.host.router.Conn(node)).ProbeCopies(ctx, req)
			a := answer{node: node}
			for _, id := range resp.GetReached() {
				a.reached = append(a.reached, base.ReplicaID(id))
			}
			answers <- a
		})
	}
	for {
		if cutOff, final := probe.Result(); final {
			return cutOff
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

// answer is the other side of isCutOff. It returns the copies whose databases this node reaches, but stops looking once
// it has reached that of the suspect.
//
// A refused connection counts as reaching the suspect, unless its database is known to listen. A database need not
// listen at its endpoint for each shard: PostgreSQL's shards other than the first use the following ports.
func (p *prober) answer(ctx context.Context, req *nodepb.ProbeCopiesRequest) (reached []uint64) {
	c, suspect := p.copy, req.ReplicaId
	ctx, cancel := context.WithTimeout(ctx, probeDialTimeout)
	defer cancel()
	type result struct {
		replica uint64
		reached bool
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
			results <- result{r.ReplicaId, err == nil || mayRefuse && errors.Is(err, syscall.ECONNREFUSED)}
		}()
	}
	for range copies {
		if r := <-results; r.reached {
			reached = append(reached, r.replica)
		}
		if slices.Contains(reached, suspect) {
			break
		}
	}
	return reached
}

// dial opens a TCP connection, and closes it again.
func (p *prober) dial(ctx context.Context, endpoint string) error {
	conn, err := p.copy.host.hosts.Dial(ctx, endpoint)
	if err == nil {
		_ = conn.Close() // nothing was sent
	}
	return err
}
