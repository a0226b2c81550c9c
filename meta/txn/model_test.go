package txn_test

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/txn"
)

// TestModel checks the protocol of transactions. It runs the real coordinator and state machine, and replaces Raft
// and the network: a range is a log that applies commands at once, in any order. Commands are lost or late, responses
// are lost, coordinators die, and recovery starts at any time. Clocks jump. Ranges split, merge and restart, and leases
// end. The invariants are:
//
//	order  Every response equals that of a reference keyspace with one range, which executes each request at the
//	       moment when it takes effect.
//	half   No transaction is half applied: in the end, both keyspaces have the same keys.
//	watch  No range writes at or below a revision that it has reached. When a transaction is answered, all its
//	       ranges have reached its revision.
//	lease  No key outlives its lease.
//	stuck  Everything ends, and leaves no intent or record. Without faults this needs no recovery, so there are no
//	       deadlocks.

var seeds = flag.Uint64("seeds", 1000, "number of runs of the model")

func TestModel(t *testing.T) {
	count := *seeds
	if testing.Short() {
		count /= 4
	}
	seen := map[string]int{}
	for seed := range count {
		m := &model{test: t, seed: seed, faults: seed%3 > 0, requests: requests{Rand: base.NewRand(seed)}, seen: seen}
		m.run()
	}
	for _, what := range slices.Sorted(maps.Keys(seen)) {
		t.Logf("%7d %s", seen[what], what)
	}
	for _, what := range []string{
		"answered", "refused", "ambiguous", "waited", "found a range busy", "recovered a commit",
		"split with records", "merged with records", "ended a lease", "committed behind another intent",
		"executed an intent later",
	} {
		if seen[what] == 0 {
			t.Errorf("no run has %s", what)
		}
	}
}

type model struct {
	test   *testing.T
	seed   uint64
	faults bool
	requests
	seen  map[string]int
	trace []func() string

	real, reference *keyspace
	actors          []*actor
	owners          []*actor // by the sequence number of an attempt
	messages        []*message
	unanswered      map[uint64]*message // applied resolves whose intents wait for their turn, by proposal
	frozen          *kvpb.FrozenRange
	now             int64
	closed          map[byte]base.Revision // the revision that the range of a key has reached
	detached        map[byte]bool          // gradualLease was detached from the range of a key
}

// message is a command on its way.
type message struct {
	txn.Proposal
	answer func(txn.Result) // nil if the sender does not wait
	slow   bool
}

// Helper implements fataler.
func (m *model) Helper() {}

// Fatalf implements fataler.
func (m *model) Fatalf(format string, args ...any) {
	var b strings.Builder
	for _, line := range m.trace {
		fmt.Fprintln(&b, line())
	}
	m.test.Fatalf("%s%sseed %d: %s", b.String(), m.real, m.seed, fmt.Sprintf(format, args...))
}

func (m *model) tracef(format string, args ...any) {
	m.trace = append(m.trace, func() string { return fmt.Sprintf(format, args...) })
}

func (m *model) run() {
	m.real, m.reference = newKeyspace(m), newKeyspace(m)
	m.closed, m.detached = map[byte]base.Revision{}, map[byte]bool{}
	m.unanswered = map[uint64]*message{}
	defer func() {
		for _, a := range m.actors {
			a.stop()
		}
	}()
	for _, id := range []int64{atomicLease, gradualLease} {
		m.single(nil, &kvpb.Command{Body: &kvpb.Command_LeaseGrant{LeaseGrant: &kvpb.LeaseGrant{Id: id, Ttl: 1}}})
	}
	for range 8 {
		m.singleRequest()
	}
	for range 4 {
		m.split()
	}
	for range 150 {
		m.step()
	}
	m.settle()
	if got, want := m.real.dump(), m.reference.dump(); !proto.Equal(got, want) {
		m.Fatalf("half: got keys %v, want %v", got, want)
	}
}

// crowded reports whether the run has many transactions that rarely conflict, so that they share ranges.
func (m *model) crowded() bool { return m.seed%2 == 1 }

func (m *model) step() {
	if m.crowded() && len(m.actors) < 4 {
		m.startTxn()
	}
	switch x := m.intn(100); {
	case x < 50:
		if len(m.messages) == 0 {
			break
		}
		if at := m.intn(len(m.messages)); !m.messages[at].slow || m.oneIn(10) {
			m.deliver(at)
		}
	case x < 58:
		if len(m.actors) < 4 {
			m.startTxn()
		}
	case x < 82:
		m.singleRequest()
	case x < 85:
		m.split()
	case x < 89:
		m.merge()
	case x < 91:
		m.endLease()
	case x < 92:
		i := m.intn(len(m.real.ranges))
		m.real.ranges[i] = m.real.load(m.real.ranges[i].ID())
	case !m.faults:
	case x < 96:
		m.recover(m.real.ranges[m.pick()].View())
	case x < 98 && len(m.messages) > 0:
		m.lose(m.intn(len(m.messages)))
	case x == 99 && len(m.actors) > 0:
		m.crash(m.actors[m.intn(len(m.actors))])
	}
}

// pick returns the position of a range. It prefers one with an intent or a record.
func (m *model) pick() (i int) {
	for range 4 {
		i = m.intn(len(m.real.ranges))
		if isUnfinished(m.real.ranges[i]) {
			break
		}
	}
	return i
}

func isUnfinished(r *apply.Replica) bool { return r.View().Intents != nil || r.View().Records != nil }

// settle ends the faults, and lets everything finish.
func (m *model) settle() {
	faults := m.faults
	m.faults = false
	for range 1000 {
		if m.frozen != nil {
			m.merge()
		}
		progress := false
		for i := len(m.messages) - 1; i >= 0; i-- {
			progress = m.deliver(i) || progress
		}
		unfinished := slices.ContainsFunc(m.real.ranges, isUnfinished)
		switch {
		case !unfinished && len(m.messages)+len(m.unanswered) == 0:
			return
		case !progress && faults:
			m.recover(m.real.ranges[m.pick()].View())
		}
	}
	m.Fatalf("stuck: %d commands wait", len(m.messages))
}

// apply applies a command in the i-th range, and checks the revisions and leases of its writes.
func (m *model) apply(i int, cmd *kvpb.Command) (proto.Message, error) {
	m.now += m.Int63n(100)
	cmd.NowMicros = m.now + []int64{0, 0, -2000, 2000}[m.intn(4)]
	if m.seed%4 == 1 { // with coarse clocks, different ranges choose equal ceilings
		cmd.NowMicros -= cmd.NowMicros % 2000
	}
	id := m.real.ranges[i].ID()
	resp, err := m.real.apply(i, cmd, true)
	m.tracef("%s: %v: %v %v", id, cmd, resp, err)
	for n, ev := range m.real.out.Events {
		if n > 0 && ev.Revision < m.real.out.Events[n-1].Revision {
			m.Fatalf("watch: %q was written at revision %d, after a higher revision", ev.Key, ev.Revision)
		}
		if ev.Revision <= m.closed[ev.Key[0]] {
			m.Fatalf("watch: %q was written at revision %d, after its range had reached %d",
				ev.Key, ev.Revision, m.closed[ev.Key[0]])
		}
		now, _ := m.real.read(&pb.RangeRequest{Key: ev.Key, Serializable: true})
		if len(now.GetKvs()) > 0 && now.Kvs[0].Lease == gradualLease && m.detached[ev.Key[0]] {
			m.Fatalf("lease: %q was written after its lease was detached", ev.Key)
		}
	}
	if v := m.real.ranges[i].View(); int64(v.Counters.Revision) >= v.Intents.Ceiling() {
		m.Fatalf("watch: %s has reached the ceiling of its intent", id)
	}
	for _, key := range []byte(keys) {
		m.closed[key] = max(m.closed[key], m.real.ranges[m.real.find([]byte{key})].Counters().Revision)
	}
	return resp, err
}

// mustWait reports whether the router or the store would repeat a command later.
func mustWait(err error) bool {
	_, ok := errors.AsType[*base.Throttled](err)
	return ok
}

func isMoved(err error) bool {
	_, ok := errors.AsType[*base.RangeMoved](err)
	return ok
}

// lacksLease reports whether a range does not accept a lease. Unlike the reference, it may need an attachment, which
// the model does not make.
func lacksLease(err error) bool {
	return rpctypes.ErrorDesc(status.Convert(err).Err()) == rpctypes.ErrorDesc(rpctypes.ErrGRPCLeaseNotFound)
}

func (m *model) expect(what any, got, want txn.Result) {
	if status.Convert(got.Err).Message() != status.Convert(want.Err).Message() ||
		got.Err == nil && !proto.Equal(withoutRevisions(got.Response), withoutRevisions(want.Response)) {
		m.Fatalf("order: %v\ngot  %v %v\nwant %v %v", what, got.Response, got.Err, want.Response, want.Err)
	}
}

// single applies a command in the range of key, and in the reference unless that range has refused it for reasons of
// its own.
func (m *model) single(key []byte, cmd *kvpb.Command) {
	var got, want txn.Result
	got.Response, got.Err = m.apply(m.real.find(key), cmd)
	if mustWait(got.Err) ||
		isMoved(got.Err) || lacksLease(got.Err) {
		return
	}
	want.Response, want.Err = m.reference.apply(0, cmd, true)
	m.expect(cmd, got, want)
}

// singleRequest executes a request in one range.
func (m *model) singleRequest() {
	switch x := m.intn(10); {
	case x < 3:
		req := m.put()
		m.single(req.Key, &kvpb.Command{Body: &kvpb.Command_Put{Put: encode(req)}})
	case x < 4:
		req := m.deletion()
		m.single(req.Key, &kvpb.Command{Body: &kvpb.Command_DeleteRange{DeleteRange: encode(req)}})
	case x < 6:
		req := m.txn(1)
		m.single(eval.FirstKey(req), txnCommand(req))
	case x < 7: // as a watch or a read at a revision does; the revision may leave little room below a ceiling
		key := m.key()
		i := m.real.find(key)
		revision := m.now - 2000
		if ceiling := m.real.ranges[i].View().Intents.Ceiling(); ceiling != eval.NoCeiling {
			revision = max(revision, ceiling-m.Int63n(3))
		}
		m.now = max(m.now, revision)
		_, _ = m.apply(i, &kvpb.Command{
			Body: &kvpb.Command_BumpRevision{BumpRevision: &kvpb.BumpRevision{Key: key, Revision: revision}},
		})
	default:
		req := m.read()
		if got, err := m.real.read(req); err == nil {
			want, err := m.reference.read(req)
			m.expect(req, txn.Result{Response: got}, txn.Result{Response: want, Err: err})
		}
	}
}

func (m *model) split() {
	key := m.key()
	i := m.real.find(key)
	if m.frozen != nil && bytes.Equal(m.real.ranges[i].Descriptor().End, m.frozen.Descriptor_.Start) {
		return // it would abort the merge
	}
	if cmd := m.real.split(key); cmd != nil {
		records := m.real.ranges[i].View().Records
		if _, err := m.apply(i, cmd); err == nil && records != nil {
			m.seen["split with records"]++
		}
	}
}

// merge takes the next step of a merge. Once it has frozen a range, it never gives up.
func (m *model) merge() {
	if m.frozen == nil {
		if i := m.pick(); i > 0 {
			freeze := &kvpb.Freeze{
				ExpectedGeneration: m.real.ranges[i].Descriptor().Generation,
				Left:               m.real.ranges[i-1].Descriptor(),
			}
			if resp, err := m.apply(i, &kvpb.Command{Body: &kvpb.Command_Freeze{Freeze: freeze}}); err == nil {
				m.frozen = resp.(*kvpb.FreezeResponse).Right
			}
		}
		if m.frozen == nil || m.oneIn(2) {
			return
		}
	}
	right := m.real.find(m.frozen.Descriptor_.Start)
	left, records := m.real.ranges[right-1], m.real.ranges[right].View().Records
	merge := &kvpb.Merge{ExpectedGeneration: left.Descriptor().Generation, Right: m.frozen}
	if _, err := m.apply(right-1, &kvpb.Command{Body: &kvpb.Command_Merge{Merge: merge}}); mustWait(err) {
		return
	} else if err != nil {
		m.Fatalf("merge: %v", err)
	}
	_, err := m.apply(right-1, &kvpb.Command{
		Body: &kvpb.Command_Subsumed{Subsumed: &kvpb.Subsumed{ExpectedGeneration: left.Descriptor().Generation}},
	})
	must(m, err)
	m.frozen = nil
	if records != nil {
		m.seen["merged with records"]++
	}
}

// endLease takes a step towards the end of a lease.
func (m *model) endLease() {
	id := []int64{atomicLease, gradualLease}[m.intn(2)]
	revoke := &kvpb.Command{Body: &kvpb.Command_LeaseRevoke{LeaseRevoke: &kvpb.LeaseRevoke{Id: id}}}
	resp, err := m.apply(m.real.find(eval.LeaseAnchor(id)), revoke)
	if err != nil {
		return
	}
	switch ending := resp.(*kvpb.LeaseRevokeResponse); {
	case ending.Ended:
		_, _ = m.reference.apply(0, revoke, true)
	case id == atomicLease:
		m.start(revoke, func(a *actor) {
			if _, err := txn.Detach(a, ending.Lease); err == nil {
				m.seen["ended a lease"]++
			}
		})
	default:
		m.detach(ending.Lease)
	}
}

// detach detaches gradualLease from one range.
func (m *model) detach(l *kvpb.LeaseRecord) {
	key := m.key()
	i := m.real.find(key)
	if _, err := m.apply(i, &kvpb.Command{
		Body: &kvpb.Command_LeaseDetach{
			LeaseDetach: &kvpb.LeaseDetach{Key: key, Id: l.Id, GrantedRevision: l.GrantedRevision},
		},
	}); err != nil {
		return
	}
	for _, key := range []byte(keys) {
		if key := []byte{key}; m.real.find(key) == i {
			m.detached[key[0]] = true
			_, err := m.reference.apply(0, txnCommand(&pb.TxnRequest{
				Compare: []*pb.Compare{
					{Key: key, Target: pb.Compare_LEASE, TargetUnion: &pb.Compare_Lease{Lease: l.Id}},
				},
				Success: []*pb.RequestOp{
					{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: key}}},
				},
			}), true)
			must(m, err)
		}
	}
}

// deliver applies a command, unless it must wait. With faults, it first tries a range that may not hold the key.
func (m *model) deliver(at int) (delivered bool) {
	msg := m.messages[at]
	i, holder := m.real.find(msg.Key), true
	if other := m.intn(len(m.real.ranges)); m.faults && m.oneIn(8) {
		i, holder = other, other == i
	}
	m.beforeResolve(msg.Command.GetTxnResolve(), m.real.ranges[i].View())
	resp, err := m.apply(i, msg.Command)
	switch {
	case mustWait(err):
		m.seen["waited"]++
		return false
	case isMoved(err) && !holder:
		return false
	case isMoved(err):
		err = &base.SeveralRanges{}
	}
	if r, _ := resp.(*kvpb.TxnResolveResponse); r.GetRecorded() != nil && msg.Command.GetTxnResolve().Outcome == nil {
		m.seen["recovered a commit"]++
	}
	if r, _ := resp.(*kvpb.TxnPrepareResponse); r.GetBusy() {
		m.seen["found a range busy"]++
	} else if r.GetCeiling() > 0 && msg.answer != nil {
		a := m.owners[msg.Command.GetTxnPrepare().Id.Seq]
		_, a.refusal = m.reference.apply(0, a.command, false)
	}
	m.messages = slices.Delete(m.messages, at, at+1)
	m.answer(msg, txn.Result{Response: resp, Err: err})
	// Without this disturbance, commit records would be too rare and short-lived to be tested.
	if len(msg.Command.GetTxnResolve().GetOthers()) > 0 && m.faults && m.oneIn(3) {
		m.disturb()
	}
	return true
}

// answer passes on the result of the last command, and those of the earlier resolves whose intents it has executed.
func (m *model) answer(msg *message, result txn.Result) {
	if r, _ := result.Response.(*kvpb.TxnResolveResponse); r.GetPending() {
		m.seen["committed behind another intent"]++
	}
	if result.Err == errUnanswered {
		m.unanswered[m.real.seq] = msg
	} else if msg.answer != nil {
		msg.answer(result)
	}
	for _, o := range m.real.out.Outcomes {
		earlier := m.unanswered[o.ID.Seq]
		delete(m.unanswered, o.ID.Seq)
		if earlier == nil || earlier.answer == nil {
			continue
		}
		m.seen["executed an intent later"]++
		if a, b := earlier.Command.GetTxnResolve(), msg.Command.GetTxnResolve(); a.Id.Seq != b.Id.Seq &&
			a.Outcome.Revision == b.Outcome.GetRevision() {
			m.Fatalf("watch: %v and %v have the same revision", earlier.Command, msg.Command)
		}
		earlier.answer(txn.Result{Response: o.Response, Err: o.Err})
	}
}

// disturb delays all commands, and changes the ranges meanwhile.
func (m *model) disturb() {
	for _, msg := range m.messages {
		msg.slow = true
	}
	m.merge()
	if m.oneIn(2) {
		m.split()
	}
}

// beforeResolve executes a transaction in the reference when it takes effect: at the first outcome that a range
// applies, if its anchor range has not aborted it.
func (m *model) beforeResolve(c *kvpb.TxnResolve, in apply.View) {
	holds := func(v apply.View, key []byte) bool {
		intent := v.Intents.Find(c.Id)
		return intent != nil && bytes.Equal(intent.Prepare.Start, key)
	}
	if c.GetOutcome() == nil || !holds(in, c.Key) {
		return
	}
	anchorKey := in.Intents.Find(c.Id).Prepare.Anchor
	anchor := m.real.ranges[m.real.find(anchorKey)].View()
	if a := m.owners[c.Id.Seq]; a.executed < c.Id.Seq+1 && holds(anchor, anchorKey) {
		if a.wrote {
			m.Fatalf("order: %v takes effect twice", a.command)
		}
		a.want.Response, a.want.Err = m.reference.apply(0, a.command, true)
		a.executed, a.wrote = c.Id.Seq+1, len(m.reference.out.Events) > 0
	}
}

// lose makes the sender of a command give up. The command is lost, or is applied later.
func (m *model) lose(at int) {
	msg, answer := m.messages[at], m.messages[at].answer
	m.tracef("no response to %v", msg.Command)
	msg.answer = nil
	if m.oneIn(3) {
		m.messages = slices.Delete(m.messages, at, at+1)
	}
	if answer != nil {
		answer(txn.Result{Err: &base.Ambiguous{Cause: errors.New("lost")}})
	}
}

func (m *model) recover(v apply.View) {
	var u txn.Unfinished
	if v.Intents != nil {
		u.Intent = v.Intents[m.intn(len(v.Intents))].Prepare
	}
	if records := v.Records.GetRecords(); len(records) > 0 && (u.Intent == nil || m.oneIn(2)) {
		u = txn.Unfinished{Record: records[m.intn(len(records))]}
	}
	if u != (txn.Unfinished{}) {
		m.start(nil, func(a *actor) { _ = txn.Recover(a, u) })
	}
}

func (m *model) startTxn() {
	req := m.txn(3)
	if m.crowded() && !m.oneIn(6) {
		req = m.sparseTxn()
	}
	m.tracef("begin %v", req)
	m.start(txnCommand(req), func(a *actor) {
		resp, err := txn.Run(a, req)
		_, ambiguous := errors.AsType[*base.Ambiguous](err)
		switch {
		case a.dead:
		case ambiguous:
			m.seen["ambiguous"]++
		case err == nil:
			m.seen["answered"]++
			m.expect(req, txn.Result{Response: resp}, a.want)
			m.checkReached(req, base.Revision(resp.Header.Revision))
		case a.wrote:
			m.Fatalf("order: %v has taken effect, but failed: %v", req, err)
		case !mustWait(err) && !lacksLease(err):
			m.seen["refused"]++
			// Otherwise recovery may have released some of its locks before the last were taken.
			if !m.faults && m.seed%3 == 0 {
				m.expect(req, txn.Result{Err: err}, txn.Result{Err: a.refusal})
			}
		}
	})
}

// checkReached checks that the ranges of a transaction's puts have reached its revision.
func (m *model) checkReached(req *pb.TxnRequest, revision base.Revision) {
	for _, op := range slices.Concat(req.Success, req.Failure) {
		if put := op.GetRequestPut(); put != nil && m.closed[put.Key[0]] < revision {
			m.Fatalf("watch: answered at revision %d, while the range of %q is at %d",
				revision, put.Key, m.closed[put.Key[0]])
		}
	}
}
