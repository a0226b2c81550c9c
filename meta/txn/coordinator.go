package txn

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
)

// Executor reaches the ranges of one keyspace, for one transaction.
type Executor interface {
	// NewID returns an ID that is unique in the cluster.
	NewID() *kvpb.TxnID
	// Locate returns the descriptor of the range that holds key. The result may be stale until a range refuses a
	// command because of it.
	Locate(key []byte) (*metapb.RangeDescriptor, error)
	// ProposeAll sends commands in parallel, and returns their results in order. It retries a command only if the
	// earlier attempt had no effect.
	ProposeAll([]Proposal) []Result
	// Post sends a command, and does not wait for it.
	Post(Proposal)
	// Pause waits. It returns an error if the client has gone.
	Pause(time.Duration) error
	// BeginCommit returns an error if the client has gone. Until it is called, the transaction certainly has no effect.
	BeginCommit() error
}

// Proposal is a command for the range that holds Key.
type Proposal struct {
	Key     []byte
	Command *kvpb.Command
}

// Result is the result of a Proposal.
type Result struct {
	Response proto.Message
	Err      error
}

// Run executes a transaction that has passed eval.CheckTxn. After a *base.Ambiguous, the transaction may or may not
// have committed. After any other error, it had no effect.
func Run(x Executor, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	p := newProgram(req)
	if _, err := run(x, p, MaxRanges); err != nil {
		return nil, err
	}
	return p.response, nil
}

// FixRevision returns a revision at which the ranges of a request's span form one immutable snapshot, which includes
// all writes completed before the call. Unlike the write barriers of meta/txn, it queues behind other
// transactions. MaxRanges does not apply to it.
func FixRevision(x Executor, key, rangeEnd []byte) (int64, error) {
	return run(x, newProgram(&pb.TxnRequest{Compare: []*pb.Compare{eval.Touch(key, rangeEnd)}}), math.MaxInt)
}

// work is the content of a transaction: a client's request (program), or the end of a lease (detachment).
type work interface {
	// spans returns the keys that the transaction may access.
	spans() []span
	// fill adds to c the part of the transaction that lies in c's range.
	fill(c *kvpb.TxnPrepare) error
	// decide returns the operations to execute, given the responses of all ranges.
	decide([]*kvpb.TxnPrepareResponse) (ops []uint32, writes bool, err error)
	// finish receives the responses of all ranges to the commit. It returns errResponseLost if it needs the response of
	// a range whose intent was already resolved by Recover.
	finish(revision int64, parts []*kvpb.TxnPrepare, resolved []*kvpb.TxnResolveResponse) error
}

var (
	// errRetry ends an attempt that had no effect, and may succeed if it is repeated.
	errRetry        = &base.Throttled{What: "transaction over several ranges", RetryAfter: base.ThrottleRetry}
	errResponseLost = errors.New("a range has completed it without the coordinator, so the response is lost")
)

// coordinator is the state of a transaction.
type coordinator struct {
	Executor
	work
	maxRanges     int
	inOrder       bool // an attempt has met another transaction: lock one range after the other
	intentTimeout time.Duration

	parts []*kvpb.TxnPrepare // of this attempt, in key order
	held  []*kvpb.TxnPrepare // parts that may have an intent; they are aborted after the attempt
}

// run attempts a transaction until it has an outcome, and returns its revision.
func run(x Executor, w work, maxRanges int) (revision int64, err error) {
	c := &coordinator{Executor: x, work: w, maxRanges: maxRanges, intentTimeout: IntentTimeout}
	for try := range maxAttempts {
		pause := base.RetryBackoff.After(try - 1) // the first retry is immediate
		if err := x.Pause(pause); err != nil {
			return 0, err
		}
		revision, err = c.attempt()
		for _, p := range c.held {
			x.Post(abort(p.Id, p.Start))
		}
		c.held = nil
		if err != errRetry {
			break
		}
	}
	return revision, err
}

// checkCanceled returns an error if the client has gone.
func (c *coordinator) checkCanceled() error { return c.Pause(0) }

// attempt runs the protocol once. The intents that it leaves in c.held must be aborted.
func (c *coordinator) attempt() (revision int64, err error) {
	if err := c.plan(); err != nil {
		return 0, err
	}
	var prepared []*kvpb.TxnPrepareResponse
	switch {
	case len(c.parts) > MaxRanges:
		prepared, err = c.prepareWide()
	case c.inOrder:
		prepared, err = c.prepareLocksFirst()
	default:
		prepared, err = c.prepare(kvpb.PrepareMode_PREPARE_MODE_SHARED)
	}
	if err != nil {
		return 0, err
	}
	ops, writes, err := c.decide(prepared)
	if err != nil {
		return 0, err
	}
	outcome := &kvpb.TxnOutcome{Ops: ops}
	for _, p := range prepared {
		outcome.Revision = max(outcome.Revision, p.Ceiling)
	}
	outcome.Revision = eval.CommitRevision(c.parts[0], outcome.Revision)
	if writes {
		return outcome.Revision, c.commit(outcome)
	}
	return outcome.Revision, c.commitReadOnly(outcome)
}

// prepare prepares the anchor range first, and then the other ranges. So if recovery finds neither an intent nor a
// commit record in the anchor range, the transaction can never commit.
//
// A prepare that is sent alone is marked InOrder. The transaction then has locks only in earlier ranges, so it may
// queue behind another transaction. Parallel prepares must not queue, or two transactions could deadlock. Neither must
// a transaction that has a ceiling in a shared range. A range that declines to prepare responds with a ceiling of 0.
func (c *coordinator) prepare(mode kvpb.PrepareMode) (prepared []*kvpb.TxnPrepareResponse, failure error) {
	for rest := c.parts; len(rest) > 0 && failure == nil; {
		n := len(rest)
		if c.inOrder || len(prepared) == 0 {
			n = 1
		}
		var round []Proposal
		for _, p := range rest[:n] {
			p.Mode, p.InOrder = mode, n == 1
			if mode == kvpb.PrepareMode_PREPARE_MODE_SHARED && len(prepared) > 0 {
				p.InOrder, p.MinCeiling = false, prepared[0].Ceiling
			}
			round = append(round, Proposal{p.Start, &kvpb.Command{Body: &kvpb.Command_TxnPrepare{TxnPrepare: p}}})
		}
		for i, r := range c.ProposeAll(round) {
			resp, _ := r.Response.(*kvpb.TxnPrepareResponse)
			if resp.GetCeiling() > 0 || isAmbiguous(r.Err) {
				c.held = append(c.held, rest[i])
			}
			if r.Err != nil || resp.Ceiling == 0 {
				failure = addFailure(failure, r.Err)
			}
			prepared, c.inOrder = append(prepared, resp), c.inOrder || resp.GetBusy()
		}
		rest = rest[n:]
		if failure == nil && c.inOrder {
			failure = c.checkCanceled() // the client may have gone while the prepare was queued
		}
	}
	return prepared, failure
}

// prepareLocksFirst locks the ranges in key order, and then gets their ceilings in parallel. A ceiling delays all later
// commits in its range. If the transaction had one while it queued, it could delay the very transaction that it waits
// for.
func (c *coordinator) prepareLocksFirst() (prepared []*kvpb.TxnPrepareResponse, failure error) {
	prepared, failure = c.prepare(kvpb.PrepareMode_PREPARE_MODE_LOCKS_ONLY)
	if failure != nil {
		return nil, failure
	}
	var round []Proposal
	for _, part := range c.parts {
		p := &kvpb.TxnPrepare{Id: part.Id, Start: part.Start, End: part.End}
		p.Mode = kvpb.PrepareMode_PREPARE_MODE_CEILING_ONLY
		round = append(round, Proposal{p.Start, &kvpb.Command{Body: &kvpb.Command_TxnPrepare{TxnPrepare: p}}})
	}
	for i, r := range c.ProposeAll(round) {
		if r.Err != nil {
			return nil, addFailure(nil, r.Err)
		}
		prepared[i].Ceiling = r.Response.(*kvpb.TxnPrepareResponse).Ceiling
		if prepared[i].Ceiling == 0 {
			return nil, c.retryWithLongerTimeout()
		}
	}
	return prepared, nil
}

// commit commits a transaction in its anchor range, and then resolves it in the other ranges. It waits for all ranges,
// so that none of them returns a smaller revision to the client later.
func (c *coordinator) commit(outcome *kvpb.TxnOutcome) error {
	if err := c.BeginCommit(); err != nil {
		return err
	}
	anchor := c.parts[0]
	decision := resolve(anchor.Id, anchor.Start, outcome)
	record := decision.Command.GetTxnResolve()
	for _, p := range c.parts[1:] {
		record.Others = append(record.Others, p.Start)
	}
	r := c.ProposeAll([]Proposal{decision})[0]
	first, _ := r.Response.(*kvpb.TxnResolveResponse)
	switch {
	case isAmbiguous(r.Err):
		c.held = nil // do not abort: the other ranges will ask the anchor range for the outcome
		return r.Err
	case r.Err != nil:
		return r.Err
	case !first.Resolved:
		return c.retryWithLongerTimeout()
	}
	c.held = nil
	resolved := []*kvpb.TxnResolveResponse{first}
	if first.Pending {
		resolved, record.Others = nil, slices.Insert(record.Others, 0, anchor.Start)
	}
	others, err := resolveOthers(c, record)
	if err == nil {
		err = c.finish(outcome.Revision, c.parts, append(resolved, others...))
	}
	if err != nil {
		return &base.Ambiguous{Cause: fmt.Errorf("transaction committed at revision %d: %v", outcome.Revision, err)}
	}
	return nil
}

// commitReadOnly resolves a transaction without writes, which needs no record. If every range still has its intent, all
// locks were held at one moment.
func (c *coordinator) commitReadOnly(outcome *kvpb.TxnOutcome) (failure error) {
	var round []Proposal
	for _, p := range c.parts {
		round = append(round, resolve(p.Id, p.Start, outcome))
	}
	var resolved []*kvpb.TxnResolveResponse
	for _, r := range c.ProposeAll(round) {
		switch {
		case r.Err == nil:
			resolved = append(resolved, r.Response.(*kvpb.TxnResolveResponse))
		case errors.Is(r.Err, eval.ErrResponseTooLarge):
			// Do not retry: nothing was written, and the response would be as large again.
			failure = addFailure(failure, eval.ErrResponseTooLarge)
		default:
			failure = addFailure(failure, r.Err)
		}
	}
	if failure != nil {
		return failure
	}
	c.held = nil
	if slices.ContainsFunc(resolved, func(r *kvpb.TxnResolveResponse) bool { return !r.Resolved }) {
		return c.retryWithLongerTimeout()
	}
	return c.finish(outcome.Revision, c.parts, resolved)
}

// retryWithLongerTimeout ends an attempt that a range has aborted for taking too long.
func (c *coordinator) retryWithLongerTimeout() error {
	c.intentTimeout = base.Backoff{Min: IntentTimeout, Max: maxIntentTimeout}.Next(c.intentTimeout)
	return errRetry
}

// addFailure merges err into failure, the attempt's error so far. err must come from a command that writes no keys. A
// nil err means that a range has declined to prepare. A declined prepare, a split and an unknown outcome all become
// errRetry. The first error of any other kind takes precedence, and ends the transaction.
func addFailure(failure, err error) error {
	_, split := errors.AsType[*base.SeveralRanges](err)
	switch {
	case failure != nil && failure != errRetry:
		return failure
	case err == nil || split || isAmbiguous(err):
		return errRetry
	}
	return err
}

func isAmbiguous(err error) bool {
	_, ok := errors.AsType[*base.Ambiguous](err)
	return ok
}

// abort returns the command that aborts the intent of the part that starts at key.
func abort(id *kvpb.TxnID, key []byte) Proposal { return resolve(id, key, nil) }

// resolve returns the command that resolves the intent of the part that starts at key. A nil outcome aborts it.
func resolve(id *kvpb.TxnID, key []byte, outcome *kvpb.TxnOutcome) Proposal {
	return Proposal{
		key,
		&kvpb.Command{Body: &kvpb.Command_TxnResolve{TxnResolve: &kvpb.TxnResolve{Id: id, Key: key, Outcome: outcome}}},
	}
}
