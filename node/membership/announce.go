package membership

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	mrand "math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// LocalAnnounce is the Announce method of this node's own Registrar, used when no other node is reachable.
type LocalAnnounce func(context.Context, *clusterpb.AnnounceRequest) (*clusterpb.AnnounceResponse, error)

// AnnounceSelf reports the start of this node to the cluster: its address, incarnation and version. It tries the
// addresses in --join, those of the address book, and then the local registrar, and retries until a member has recorded
// the start. book returns the current address book.
//
// A *Refused error is final. Call AnnounceSelf after Run has returned; it blocks as long as the cluster has no
// majority.
func (j *Joiner) AnnounceSelf(
	ctx context.Context, book func() []*metapb.NodeRecord, local LocalAnnounce,
) (*clusterpb.AnnounceResponse, error) {
	if !j.isMember() {
		return nil, ErrNotInitialised
	}
	id := j.outcome.Identity
	found, err := j.findMembers(ctx)
	// Once the cluster has accepted this start, a wrong address in --join must not stop the node.
	if err != nil && !j.announced.Load() {
		return nil, err
	}
	node := j.self()
	node.NodeId = id.NodeId
	req := &clusterpb.AnnounceRequest{ClusterId: id.ClusterId, Node: node, Lineage: j.cfg.Lineage}
	pause := newBackoff(j.cfg.RetryMin, j.cfg.RetryMax)
	logged := ""
	for {
		resp, err := j.announceRound(ctx, j.announceAddresses(found, book()), req, local)
		switch {
		case err == nil:
			j.announced.Store(true)
			j.cfg.Logger.Info("announced to the cluster", "node", id.NodeId, "nodes", len(resp.Nodes))
			return resp, nil
		case isRefused(err):
			return nil, err
		case err.Error() != logged:
			j.cfg.Logger.Info("cannot announce this node to the cluster; trying again", "reason", err)
			logged = err.Error()
		}
		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-time.After(pause.next()):
		}
		found = j.Seek(ctx)
	}
}

// Seek probes the addresses in --join for nodes of this cluster, calls JoinConfig.OnMemberFound for each, and returns
// their addresses. It is for members that may already serve requests, so it logs errors instead of returning them.
func (j *Joiner) Seek(ctx context.Context) (found []string) {
	found, err := j.findMembers(ctx)
	if err != nil && ctx.Err() == nil {
		j.cfg.Logger.Warn("cannot find members at the addresses in --join", "error", err)
	}
	return found
}

// findMembers returns the addresses in --join at which members of this cluster answer. It returns an error if a
// configured address belongs to another cluster, because then either the store or the address is wrong. An address
// resolved from a name only causes a warning, because DNS may be stale.
func (j *Joiner) findMembers(ctx context.Context) (found []string, err error) {
	if !j.isMember() {
		return nil, ErrNotInitialised
	}
	id := j.outcome.Identity
	seen, err := j.probeAll(ctx, id.ClusterId)
	if err != nil {
		return nil, err
	}
	for _, m := range seen.members {
		if m.id.ClusterId == id.ClusterId {
			found = append(found, m.address)
			j.cfg.OnMemberFound(m.id)
			continue
		}
		refusal := Refusef("this store belongs to %s of cluster %x, but %s, listed in {join}, belongs to cluster %x: "+
			"start the node with the addresses of its own cluster, or with an empty store directory",
			base.NodeID(id.NodeId), id.ClusterId, m.address, m.id.ClusterId)
		if !m.resolved {
			return nil, refusal
		}
		j.cfg.Logger.Warn("a name in --join resolves to another cluster", "reason", refusal)
	}
	// A secure node of another cluster does not tell its identity, so it looks like one that has not joined yet.
	if j.wasMember && len(found) == 0 && len(seen.rejected) > 0 {
		j.warnRejected.Do(func() {
			j.cfg.Logger.Warn(
				"the nodes in --join are not in this store's cluster: they belong to another one, or have not joined yet",
				"cluster", fmt.Sprintf("%x", id.ClusterId), "reason", joinErrors(seen.rejected, ", "),
				"remedy",
				"if this store was created by mistake, stop the node, and start it with an empty store directory")
		})
	}
	return found, nil
}

// announceAddresses returns the addresses to try: first those where members were just found, then those of the address
// book, each in random order.
func (j *Joiner) announceAddresses(found []string, book []*metapb.NodeRecord) []string {
	var fromBook []string
	for _, n := range book {
		if mayReturn(n) && !bytes.Equal(n.StoreUuid, j.uuid) && !slices.Contains(found, n.Address) {
			fromBook = append(fromBook, n.Address)
		}
	}
	found = slices.Clone(found)
	for _, list := range [][]string{found, fromBook} {
		mrand.Shuffle(len(list), func(i, j int) { list[i], list[j] = list[j], list[i] })
	}
	return slices.DeleteFunc(append(found, fromBook...), func(a string) bool { return a == j.cfg.Self.Address })
}

// announceRound tries the addresses in order until one responds. A refusal is final, because it comes from this
// cluster.
func (j *Joiner) announceRound(
	ctx context.Context, addresses []string, req *clusterpb.AnnounceRequest, local LocalAnnounce,
) (*clusterpb.AnnounceResponse, error) {
	var errs []error
	try := func(where string, call LocalAnnounce) (*clusterpb.AnnounceResponse, error) {
		ctx, cancel := context.WithTimeout(ctx, j.cfg.CallTimeout)
		defer cancel()
		resp, err := call(ctx, req)
		if err == nil || isRefused(err) {
			return resp, err
		}
		errs = append(errs, fmt.Errorf("%s: %w", where, err))
		return nil, nil
	}
	for _, a := range addresses[:min(len(addresses), announceTries)] {
		if resp, err := try(a, j.announceAt(a)); resp != nil || err != nil {
			return resp, err
		}
	}
	if resp, err := try("this node", local); resp != nil || err != nil {
		return resp, err
	}
	// Sort the errors, so that the same failures give the same text, which AnnounceSelf logs only once.
	slices.SortFunc(errs, func(a, b error) int { return strings.Compare(a.Error(), b.Error()) })
	return nil, errors.Join(errs...)
}

// announceAt returns a function that sends the announcement to address. If the node there is not in this cluster, the
// function returns a retryable error, because an old address may have been reassigned.
func (j *Joiner) announceAt(address string) LocalAnnounce {
	return func(ctx context.Context, req *clusterpb.AnnounceRequest) (*clusterpb.AnnounceResponse, error) {
		conn, err := j.cfg.Dial(address)
		if err != nil {
			return nil, err
		}
		defer func() { _ = conn.Close() }()
		probeCtx, cancel := context.WithTimeout(ctx, j.cfg.ProbeTimeout)
		defer cancel()
		id, err := identify(probeCtx, conn)
		if err != nil {
			return nil, errors.New(err.Error()) // drop the type, so that a stranger's refusal is not final
		}
		if id.ClusterId != req.ClusterId {
			return nil, fmt.Errorf("the node is not part of cluster %x", req.ClusterId)
		}
		if err := j.checkVersionOf(id); err != nil {
			return nil, errors.New(err.Error()) // not final, because that node may be the only one of its version
		}
		j.cfg.OnMemberFound(id)
		resp, err := clusterpb.NewClusterClient(conn).Announce(ctx, req)
		if err != nil {
			return nil, fromWire(err)
		}
		return resp, nil
	}
}
