package checks

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Could the other copies follow this standby?
//
// A standby opens its connections itself, so it streams even if a firewall, pg_hba.conf or a certificate keeps all
// others out. Only another machine can find that out. So the primary logs in to each standby as a follower would. It
// writes the results to a file, from which each standby takes its own. The standby thus still has its condition when
// the primary is gone.

// peersFile is in a directory whose contents clones and rewinds do not copy.
const peersFile = "pg_replslot/cairn-peers.json"

// peerFindings is the content of peersFile.
type peerFindings struct {
	Epoch    shard.Epoch
	Document uint32   // the primary's conf.Settings.Checksum
	Faults   []string // the primary's databaseChecker.presentFaults
	// ByReplica has the zero condition for a standby that has passed, and no entry for one that was not tested.
	ByReplica map[uint64]shard.Condition
}

// peerProbe is the state of the tests of one standby.
type peerProbe struct {
	at       time.Time
	failures int // in a row
	finding  shard.Condition
	isOwn    bool // the fault is the primary's
	isClosed bool // no connection could be opened
}

// watchPeers tests the standbys of a primary until ctx ends.
func (w *Watcher) watchPeers(ctx context.Context, e shard.Epoch) {
	probes := map[uint64]*peerProbe{}
	findings, isWritten := peerFindings{Epoch: e, ByReplica: map[uint64]shard.Condition{}}, true
	for tasks.Wait(ctx, tasks.Aligned(tasks.UpkeepInterval)) == nil {
		before, warning := maps.Clone(findings.ByReplica), ""
		w.probePeers(ctx, probes)
		for _, replica := range slices.Sorted(maps.Keys(probes)) {
			switch p := probes[replica]; {
			case p.failures > 0 && p.failures < minPeerFailures:
			case p.isOwn:
				warning = p.finding.String()
			default:
				findings.ByReplica[replica] = findingOf(p, probes)
			}
		}
		if ctx.Err() != nil {
			return
		}
		if document, ok := w.local.Settings().TryDocument(); ok && document.Checksum() != findings.Document {
			findings.Document, isWritten = document.Checksum(), false
		}
		if faults := w.databases.presentFaults(); !slices.Equal(faults, findings.Faults) {
			findings.Faults, isWritten = faults, false
		}
		if !isWritten || !maps.Equal(before, findings.ByReplica) {
			text, _ := json.Marshal(findings) // it has only numbers and strings
			_, err := disk.WriteFile(w.local.Server().Path(peersFile), string(text)+"\n")
			isWritten = err == nil
		}
		for _, finding := range findings.ByReplica {
			if !isWritten { // the standby does not learn of it
				warning = max(warning, finding.String())
			}
		}
		w.local.Warnings().Set(local.TopicPeers, warning)
	}
}

// findingOf returns what a probe means for its standby. If the primary can connect to no standby, the fault may be its
// own. The standbys must then remain able to replace it, because it may hang before it can withdraw the finding.
func findingOf(p *peerProbe, all map[uint64]*peerProbe) shard.Condition {
	finding := p.finding
	if !slices.ContainsFunc(slices.Collect(maps.Values(all)), func(other *peerProbe) bool { return !other.isClosed }) {
		finding.Effect = min(finding.Effect, shard.Degraded)
	}
	return finding
}

// probePeers tests the standbys that are due. It forgets those that do not stream, because they may be restarting.
func (w *Watcher) probePeers(ctx context.Context, probes map[uint64]*peerProbe) {
	term := w.local.Leadership()
	if term == nil {
		return
	}
	streams := func(replica uint64) bool {
		return slices.ContainsFunc(w.local.Observed().Followers, func(f shard.Follower) bool {
			return f.Replica == replica && f.CaughtUp
		})
	}
	var running sync.WaitGroup
	for _, m := range term.Members.Load().Members {
		if m.Endpoint == "" || !streams(m.Replica) {
			continue
		}
		if probes[m.Replica] == nil {
			probes[m.Replica] = &peerProbe{}
		}
		p := probes[m.Replica]
		if p.failures == 0 && time.Since(p.at) < peerProbeInterval {
			continue
		}
		p.at = time.Now()
		running.Go(func() {
			if m.Observer {
				w.probeObserver(ctx, m)
			} else {
				w.probeStandby(ctx, m, p)
			}
		})
	}
	running.Wait()
	maps.DeleteFunc(probes, func(replica uint64, _ *peerProbe) bool { return !streams(replica) })
}

func (w *Watcher) probeStandby(ctx context.Context, m shard.Member, p *peerProbe) {
	err := w.local.Dialer().LoginAsFollower(ctx, m.Endpoint)
	if err == nil {
		*p = peerProbe{at: p.at}
		return
	}
	p.failures++
	p.isOwn, p.isClosed = false, false
	const text = "the primary would be unable to follow the standby at %s: %s"
	p.finding = shard.Condition{
		Kind:   string(local.TopicPeers),
		Text:   fmt.Sprintf(text, m.Endpoint, loginReason(err)),
		Effect: shard.Unfit,
	}
	switch e, _ := errors.AsType[*net.OpError](err); {
	case e != nil && e.Op == "dial":
		p.isClosed = true
		p.finding.Remedy = "check the firewall, and listen_addresses"
	case session.HasCode(err, session.TooManyConnections):
		p.finding.Effect = shard.Degraded // a promotion ends the sessions that are in its way
		p.finding.Remedy = "end some sessions of that standby, or raise max_connections or max_wal_senders"
	case session.IsUnanswered(err):
		p.finding.Effect = shard.Degraded // a promotion releases the locks that are in its way
		p.finding.Remedy = "check the load of that standby, and pg_locks there"
	default: // if the primary's own server refuses the same login, its password or certificate is the likely cause
		own := w.local.Dialer().LoginAsFollower(ctx, w.local.Config().Listen)
		p.isOwn = own != nil && !session.HasCode(own, session.TooManyConnections)
		p.finding.Remedy = refusalRemedy(err, p.isOwn)
	}
}

// refusalRemedy returns what to do about a standby that has refused the primary's login.
func refusalRemedy(err error, isOwn bool) string {
	switch {
	case isOwn:
		return "the primary's own server refuses that login too, so correct the error on the primary"
	case session.HasCode(err, session.InvalidAuthorization):
		return "check that the key peers in the file of the standby's agent admits all nodes, and restart that agent " +
			"if you change it"
	}
	return "correct that error on the standby"
}

// ReadPeerFinding lets a standby take over what its primary has found out about it. The previous finding stays until
// the present primary has tested the standby.
func (w *Watcher) ReadPeerFinding(ctx context.Context, primary *pgx.Conn, c shard.Copy) error {
	if c.Mode.Upstream != "" { // the file would be about the standbys of another cluster
		return nil
	}
	var text []byte
	err := primary.QueryRow(ctx, "select pg_read_binary_file($1, 0, 1 << 20, true)", peersFile).Scan(&text)
	var findings peerFindings
	if err != nil || json.Unmarshal(text, &findings) != nil || findings.Epoch != c.Epoch {
		return err
	}
	w.local.Observe(func(o *local.Observation) { o.PrimaryDocument = findings.Document })
	w.databases.setPrimaryFaults(findings.Faults)
	finding, tested := findings.ByReplica[c.Replica]
	if !tested || finding == w.local.Observed().PeerFinding {
		return nil
	}
	if finding.Text != "" {
		w.local.Log().Warn("the copy needs attention", "reason", finding.Text)
	}
	w.local.Observe(func(o *local.Observation) { o.PeerFinding = finding })
	c.Notify()
	return nil
}
