package maintenance

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/internal/nodepb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/node/store"
)

// compareAll compares the replicas of all ranges, several ranges in parallel.
func (c *checker) compareAll(ctx context.Context, snap *snapshot) {
	var g errgroup.Group
	g.SetLimit(checkParallelRanges)
	var mu sync.Mutex
	done := 0
	byRange := func(a, b *metapb.RangeDescriptor) int { return cmp.Compare(a.RangeId, b.RangeId) }
	for _, d := range slices.SortedFunc(maps.Values(snap.fromRanges), byRange) {
		g.Go(func() error {
			c.compare(ctx, snap.name(base.KeyspaceID(d.KeyspaceId)), d)
			mu.Lock()
			defer mu.Unlock()
			done++
			c.progress("comparing replicas", done, len(snap.fromRanges))
			return nil
		})
	}
	_ = g.Wait() // each range reports its own errors
}

// errChanged means that the range was compacted, split or moved during the comparison. The comparison must start again,
// because its checksums are no longer comparable.
var errChanged = errors.New(
	"the range changed during every attempt, because it is constantly compacted, split or moved")

// errReported ends a comparison after it has reported a finding that leaves nothing to compare.
var errReported = errors.New("found")

// errOlderGeneration accompanies the response of a replica that has hashed nothing, because its descriptor is older.
var errOlderGeneration = errors.New("the replica has an older generation")

var errNoReplica = errors.New("the node has no initialized replica of the range")

// compare compares the replicas of a range. It starts again if the range changes meanwhile. It returns the nodes whose
// replicas agree from the first key to the last, or nil if it could not reach all replicas.
func (c *checker) compare(ctx context.Context, keyspace string, d *metapb.RangeDescriptor) (agreeing []base.NodeID) {
	var err error
	var compared progress
	missed := map[base.NodeID]string{}
	for tries := 0; tries < checkTries; tries++ {
		r := &comparison{
			progress: compared,
			checker:  c,
			keyspace: keyspace,
			missed:   missed,
			diverged: map[base.NodeID]bool{},
			sums:     map[base.NodeID]*kvpb.ChecksumResponse{},
		}
		if err = r.begin(ctx, d); err == nil {
			err = r.comparePages(ctx)
		}
		r.tellNodes(ctx)
		if err == nil || errors.Is(err, errReported) {
			if complete := r.finish(); !complete || err != nil {
				return nil
			}
			return r.nodes
		}
		if !errors.Is(err, errChanged) {
			break
		}
		c.mu.Lock()
		c.summary.Redone++
		c.mu.Unlock()
		switch {
		case r.descriptor.Generation != d.Generation:
			d, compared = r.descriptor, progress{}
		case r.after != compared.after:
			// Continue after a compaction. A large range may be compacted more often than it can be read.
			compared = r.progress
			tries--
		}
	}
	c.reportUnchecked(&clusterpb.CheckUnseen{Keyspace: keyspace, RangeId: d.RangeId, Reason: err.Error()})
	return nil
}

// progress is the part of a range in which the replicas were found to agree.
type progress struct {
	after           *kvpb.VersionPosition // its last version; nil at the start
	versions, bytes uint64
	differing       int // number of replicas that have left the comparison with a difference
}

// comparison compares the replicas of a range at one revision.
type comparison struct {
	checker    *checker
	keyspace   string
	descriptor *metapb.RangeDescriptor
	revision   int64
	compacted  int64 // compacted revision
	// nodes hold the replicas that are being compared. The first node determines where the pages end.
	nodes []base.NodeID
	// missed has the nodes that are left out, with the reason. The reason is empty if the problem was reported already,
	// or if the node has nothing to compare.
	missed map[base.NodeID]string
	sums   map[base.NodeID]*kvpb.ChecksumResponse // the checksums of the current page
	progress
	// diverged has the nodes with findings that tellNodes has not sent yet, and whether each was outvoted.
	diverged map[base.NodeID]bool
}

// begin chooses the revision and the nodes.
func (r *comparison) begin(ctx context.Context, d *metapb.RangeDescriptor) error {
	r.descriptor = d
	for _, rep := range d.Replicas {
		node := base.NodeID(rep.NodeId)
		if why := r.checker.downReason(node); why != "" {
			r.missed[node] = why
		}
		if _, missed := r.missed[node]; !missed {
			r.nodes = append(r.nodes, node)
		}
	}
	for len(r.nodes) > 0 {
		node := r.nodes[0]
		resp, err := r.ask(ctx, node, &kvpb.ChecksumRequest{})
		if err != nil {
			r.exclude(node, err)
			continue
		}
		r.revision, r.compacted = resp.Revision, resp.Compacted
		return r.checkDescriptor(ctx, node, resp.Descriptor_)
	}
	isUnavailable := func(rep *metapb.Replica) bool { return r.missed[base.NodeID(rep.NodeId)] != "" }
	if !slices.ContainsFunc(d.Replicas, isUnavailable) {
		return errReported // each problem was reported already
	}
	why := "no node of the range is available"
	for _, rep := range d.Replicas {
		node := base.NodeID(rep.NodeId)
		why += fmt.Sprintf("; %s: %s", node, r.missed[node])
	}
	return errors.New(why)
}

// checkDescriptor verifies the descriptor of a replica that has applied all committed entries.
func (r *comparison) checkDescriptor(ctx context.Context, node base.NodeID, own *metapb.RangeDescriptor) error {
	switch {
	case own.Generation > r.descriptor.Generation:
		r.descriptor = own // the replicas may have changed
		return errChanged
	case desc.Equal(own, r.descriptor):
		return nil
	}
	what := "replicas have different descriptors with the same generation"
	if own.Generation < r.descriptor.Generation {
		what = "an up-to-date replica has an older generation than the range had before"
	}
	// The expected descriptor also comes from a replica, and may be the wrong one.
	holders := r.nodesWith(ctx, own)
	if 2*len(holders) <= len(own.Replicas) {
		r.reportFinding(node, what, desc.Format(own), desc.Format(r.descriptor), adviceStaleDescriptor)
		return errReported
	}
	minority := r.nodesWith(ctx, r.descriptor)
	for _, n := range minority {
		r.reportFinding(n, "a replica has another descriptor than the majority",
			desc.Format(r.descriptor), desc.Format(own), adviceStaleDescriptor)
	}
	if len(minority) == 0 {
		r.reportFinding(node, what, desc.Format(own), desc.Format(r.descriptor), adviceStaleDescriptor)
		delete(r.diverged, node) // it agrees with the majority
	}
	return errReported
}

// nodesWith returns the compared nodes that answer with the given descriptor.
func (r *comparison) nodesWith(ctx context.Context, d *metapb.RangeDescriptor) []base.NodeID {
	return slices.DeleteFunc(slices.Clone(r.nodes), func(node base.NodeID) bool {
		resp, err := r.ask(ctx, node, &kvpb.ChecksumRequest{})
		return err != nil || !desc.Equal(resp.Descriptor_, d)
	})
}

// exclude excludes a node from the comparison. A learner without data yet does not count as missed.
func (r *comparison) exclude(node base.NodeID, err error) {
	r.nodes = slices.DeleteFunc(r.nodes, func(n base.NodeID) bool { return n == node })
	isLearner := desc.ReplicaOn(r.descriptor, node).GetRole() == metapb.ReplicaRole_REPLICA_ROLE_LEARNER
	switch {
	case isCorrupt(err):
		r.missed[node] = ""
		r.reportFinding(node, fmt.Sprintf("the replica on %s has corrupt data", node),
			err.Error(), "-", adviceReplace(node))
	case isLearner && errors.Is(err, errNoReplica):
		r.missed[node] = ""
	default:
		r.missed[node] = err.Error()
	}
}

// comparePages compares the replicas page by page. If a page differs, it retries with smaller pages until it has found
// the first version that differs, and reports that version. If a majority agrees, it continues with the majority.
func (r *comparison) comparePages(ctx context.Context) error {
	limit := uint64(store.ChecksumPageBytes)
	for {
		first, err := r.hashPage(ctx, r.after, limit)
		if err != nil {
			return err
		}
		switch {
		case r.sumsEqual():
			r.versions, r.bytes = r.versions+first.Versions, r.bytes+first.Bytes
			if first.End {
				return nil
			}
			r.after = first.Reached
			if limit == store.ChecksumPageBytes && !sleep(ctx, r.checker.cfg.PagePause) {
				return ctx.Err()
			}
		case limit > 1:
			limit /= shrinkFactor
			limit = max(limit, 1)
		default:
			r.reportDifference(r.after, first)
			r.tellNodes(ctx)
			if len(r.nodes) == 0 {
				return errReported
			}
			if !r.sums[r.nodes[0]].Hashed {
				return errChanged // choose a revision that the majority has
			}
			limit = store.ChecksumPageBytes
		}
	}
}

// shrinkFactor is the factor by which a differing page shrinks, until it holds a single version.
const shrinkFactor = 16

func isCorrupt(err error) bool {
	var corrupt *base.Corruption
	return errors.As(err, &corrupt) || status.Code(err) == codes.DataLoss
}

// hashPage makes all replicas hash the same versions, and returns the response of the first.
func (r *comparison) hashPage(
	ctx context.Context, after *kvpb.VersionPosition, limit uint64,
) (*kvpb.ChecksumResponse, error) {
	assert.Debug(len(r.nodes) > 0 && limit > 0, "a page is compared without replicas, or without a limit")
	clear(r.sums)
	req := &kvpb.ChecksumRequest{
		Revision:   r.revision,
		Compacted:  r.compacted,
		Generation: r.descriptor.Generation,
		After:      after,
		Limit:      limit,
	}
	first, err := r.hash(ctx, r.nodes[0], req)
	if errors.Is(err, errOlderGeneration) {
		return nil, r.checkDescriptor(ctx, r.nodes[0], first.Descriptor_)
	}
	if err != nil {
		if !errors.Is(err, errChanged) {
			r.exclude(r.nodes[0], err) // continue with another first node
			err = errChanged
		}
		return nil, err
	}
	r.sums[r.nodes[0]] = first
	others := slices.Clone(r.nodes[1:])
	sums, errs := make([]*kvpb.ChecksumResponse, len(others)), make([]error, len(others))
	var wg sync.WaitGroup
	for i, node := range others {
		wg.Go(func() { sums[i], errs[i] = r.hashUntil(ctx, node, req, first.Reached) })
	}
	wg.Wait()
	for i, node := range others {
		var own *metapb.RangeDescriptor
		switch err := errs[i]; {
		case errors.Is(err, errOlderGeneration):
			own = sums[i].Descriptor_
		case errors.Is(err, errChanged):
			return nil, err
		case err != nil:
			r.exclude(node, err)
			continue
		default:
			r.sums[node], own = sums[i], sums[i].Descriptor_
		}
		if err := r.checkDescriptor(ctx, node, own); err != nil {
			return nil, err
		}
	}
	return first, nil
}

// hashUntil hashes a replica up to the position that the first replica reached. That may take several requests, because
// the replica may still hold versions that others have removed after a compaction.
func (r *comparison) hashUntil(
	ctx context.Context, node base.NodeID, page *kvpb.ChecksumRequest, until *kvpb.VersionPosition,
) (*kvpb.ChecksumResponse, error) {
	req := &kvpb.ChecksumRequest{
		Revision:   page.Revision,
		Compacted:  page.Compacted,
		Generation: page.Generation,
		After:      page.After,
		Until:      until,
	}
	for {
		resp, err := r.hash(ctx, node, req)
		if status.Code(err) == codes.OutOfRange {
			// The replica has applied all that the first replica had applied, but has fewer revisions. That is a
			// difference, and all replicas that lack the revision get the same sum.
			state, err := r.ask(ctx, node, &kvpb.ChecksumRequest{})
			return &kvpb.ChecksumResponse{Descriptor_: r.descriptor, Unconfirmed: state.GetUnconfirmed()}, err
		}
		if err != nil || resp.End {
			return resp, err
		}
		req.After, req.State = resp.Reached, resp.State
	}
}

// hash hashes a page of one replica. Several calls run at once, so it must not change the comparison.
func (r *comparison) hash(
	ctx context.Context, node base.NodeID, req *kvpb.ChecksumRequest,
) (*kvpb.ChecksumResponse, error) {
	resp, err := r.ask(ctx, node, req)
	switch {
	case err != nil:
		return nil, err
	case resp.Hashed:
		return resp, nil
	case resp.Descriptor_.Generation < r.descriptor.Generation:
		return resp, errOlderGeneration
	}
	return nil, errChanged // split, moved or compacted further
}

// ask sends a request, and retries after temporary errors.
func (r *comparison) ask(
	ctx context.Context, node base.NodeID, req *kvpb.ChecksumRequest,
) (*kvpb.ChecksumResponse, error) {
	var err error
	pause := base.RetryMin
	for try := range checkTries {
		var resp *kvpb.ChecksumResponse
		callCtx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
		resp, err = r.checker.cfg.Cluster.ChecksumAt(callCtx, node, base.RangeID(r.descriptor.RangeId), req)
		timedOut := callCtx.Err() != nil
		cancel()
		if err == nil {
			return resp, nil
		}
		var moved *base.RangeMoved
		if errors.As(err, &moved) {
			return nil, errNoReplica
		}
		final := []codes.Code{codes.Unimplemented, codes.InvalidArgument, codes.OutOfRange}
		if isCorrupt(err) || slices.Contains(final, status.Code(err)) {
			return nil, err
		}
		if timedOut || try == checkTries-1 {
			break
		}
		if !sleep(ctx, pause) {
			return nil, ctx.Err()
		}
		pause = base.RetryBackoff.Next(pause)
	}
	return nil, err
}

// sumsEqual reports whether all checksums of the page are equal.
func (r *comparison) sumsEqual() bool {
	assert.Debug(len(r.sums) == len(r.nodes), "the checksums of a page are not those of the compared replicas")
	first := r.sums[r.nodes[0]]
	for _, n := range r.nodes {
		if r.sums[n].Sum != first.Sum {
			return false
		}
	}
	return true
}

// reportDifference reports the replicas that differ from the majority. If there is no majority, it reports all
// replicas. It removes the reported replicas from the comparison.
func (r *comparison) reportDifference(after *kvpb.VersionPosition, first *kvpb.ChecksumResponse) {
	where := "after its last version"
	if after != nil {
		where = fmt.Sprintf("after key %q at revision %d", after.Key, after.Revision)
	}
	if first.Reached != nil {
		where = fmt.Sprintf("at key %q, revision %d", first.Reached.Key, first.Reached.Revision)
	}
	describe := func(n base.NodeID) string {
		s := r.sums[n]
		name := n.String()
		if s.Unconfirmed {
			name += " (an unconfirmed copy of another replica)"
		}
		if !s.Hashed {
			return fmt.Sprintf("%s: lacks revision %d", name, r.revision)
		}
		return fmt.Sprintf("%s: checksum %016x of %d versions, generation %d",
			name, s.Sum, s.Versions, s.Descriptor_.GetGeneration())
	}
	majority, votes := r.majority()
	for _, n := range r.nodes {
		if slices.Contains(majority, n) {
			continue
		}
		var others []string
		for _, o := range r.nodes {
			if r.sums[o].Sum != r.sums[n].Sum {
				others = append(others, describe(o))
			}
		}
		next := adviceReplace(n)
		if majority == nil {
			next = adviceNoMajority
		}
		r.reportFinding(n,
			fmt.Sprintf(
				"the replica on %s differs from the others (compared at revision %d); the first difference is %s",
				n, r.revision, where),
			describe(n), strings.Join(others, "; "), next)
	}
	outvoted := votes > len(r.descriptor.Replicas)-len(majority)
	for _, n := range r.nodes {
		if !slices.Contains(majority, n) {
			r.missed[n], r.diverged[n] = "", outvoted
			r.differing++
		}
	}
	assert.Debug(len(majority) < len(r.nodes), "a difference is reported although all replicas agree")
	r.nodes = majority
}

// majority returns the nodes that agree on the page and have more votes than there are other nodes, or nil. An
// unconfirmed replica has no vote, because it may have copied its data from a replica with which it agrees.
func (r *comparison) majority() (nodes []base.NodeID, votes int) {
	for _, candidate := range r.nodes {
		nodes, votes = nil, 0
		for _, n := range r.nodes {
			if r.sums[n].Sum != r.sums[candidate].Sum {
				continue
			}
			nodes = append(nodes, n)
			if !r.sums[n].Unconfirmed {
				votes++
			}
		}
		if votes > len(r.nodes)-len(nodes) {
			return nodes, votes
		}
	}
	return nil, 0
}

// tellNodes sends the findings to the nodes that they concern, which store them. A node that misses its finding repeats
// it in its next own comparison.
func (r *comparison) tellNodes(ctx context.Context) {
	for node, outvoted := range r.diverged {
		d := &nodepb.Divergence{Range: r.descriptor, Outvoted: outvoted}
		if err := r.checker.cfg.Cluster.ReportDivergenceTo(ctx, node, d); err != nil {
			r.checker.cfg.Logger.Warn("cannot tell a node that its replica differs", "node", node, "error", err)
		}
	}
	clear(r.diverged)
}

const adviceNoMajority = "no majority shows which replica is right, so replace no store yet: " +
	"read the key from each node with etcdctl get --consistency=s, and write the right value again"

func adviceReplace(n base.NodeID) string {
	return fmt.Sprintf("stop %s, preserve its store for a report, and start it with an empty store and "+
		"--replace-lost, so that it gets new replicas from the other nodes", n)
}

func (r *comparison) reportFinding(node base.NodeID, what, here, there, next string) {
	r.diverged[node] = false
	r.checker.reportFinding(&clusterpb.CheckFinding{
		Part:     partReplicas,
		Keyspace: r.keyspace,
		RangeId:  r.descriptor.RangeId,
		NodeId:   uint64(node),
		What:     what,
		Here:     here,
		There:    there,
		Next:     next,
	})
}

// finish counts the compared and the missed replicas. It reports whether none was missed.
func (r *comparison) finish() (complete bool) {
	assert.Debug(len(r.diverged) == 0, "a comparison ends before the nodes were told of its findings")
	complete = true
	for node, why := range r.missed {
		if why != "" {
			r.checker.recordMissed(node, why)
			complete = false
		}
	}
	r.checker.mu.Lock()
	defer r.checker.mu.Unlock()
	r.checker.summary.Replicas += uint64(len(r.nodes) + r.differing)
	r.checker.summary.Versions += r.versions
	r.checker.summary.Bytes += r.bytes
	return complete
}

// sleep waits for d. It returns false if ctx ends first.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}
