package raftgroup

import (
	"slices"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
)

// proposals tracks the log positions of this node's proposals. If an entry of another term is committed at the index of
// a proposal, the proposal was definitely lost and may be retried.
type proposals struct {
	pending        []Proposal         // proposals of this step that were not passed to Raft yet
	unappended     []ProposalID       // passed to Raft, not appended yet
	appended       []appendedProposal // sorted by index
	dropped        []ProposalID       // Raft appended something else in their place
	lastConfChange uint64             // upper bound for the index of an unapplied conf change
	committedTerm  uint64             // term of the last committed entry; appended has no older proposal
}

type appendedProposal struct {
	index, term uint64
	id          ProposalID
}

// onElected assumes that the log of a new leader ends with an unapplied conf change, because finding out would mean
// reading the log.
func (p *proposals) onElected(last uint64) { p.lastConfChange = last }

// onAppend finds the log positions of proposals that were just passed to Raft. It returns buf for reuse.
func (p *proposals) onAppend(entries []*raftpb.Entry, buf []Command) []Command {
	for _, e := range entries {
		if len(p.unappended) == 0 {
			break
		}
		buf = commandsOf(e, buf)
		for _, c := range buf {
			at := slices.Index(p.unappended, c.ID)
			if at < 0 {
				continue
			}
			p.dropped = append(p.dropped, p.unappended[:at]...)
			p.unappended = p.unappended[at+1:]
			p.insert(appendedProposal{e.GetIndex(), e.GetTerm(), c.ID})
			if e.GetType() != raftpb.EntryNormal {
				p.lastConfChange = e.GetIndex()
			}
		}
		buf = base.Emptied(buf)
	}
	return buf
}

// insert adds a proposal in index order. Proposals of an earlier term may have higher indexes, if the log was
// overwritten since.
func (p *proposals) insert(x appendedProposal) {
	n := len(p.appended)
	for n > 0 && p.appended[n-1].index > x.index {
		n--
	}
	p.appended = slices.Insert(p.appended, n, x)
}

// onCommitted resolves the proposals up to the commit index last. A proposal definitely failed if the entry at its
// index has another term. The others are answered when they are applied.
func (p *proposals) onCommitted(
	last uint64, termAt func(uint64) (uint64, error), refusal func() error, failed []Failed,
) []Failed {
	n := 0
	for ; n < len(p.appended) && p.appended[n].index <= last; n++ {
		x := p.appended[n]
		switch term, err := termAt(x.index); {
		case err != nil:
			failed = append(failed, Failed{x.id, &base.Ambiguous{Cause: err}})
		case term != x.term:
			failed = append(failed, Failed{x.id, refusal()})
		}
	}
	p.appended = p.appended[n:]
	if len(p.appended) == 0 {
		p.appended = nil
	}
	return failed
}

// onTermCommitted fails the remaining proposals of earlier terms once an entry of term is committed. They can never
// commit, because terms never decrease along a log. onCommitted alone is not enough: the commit index of an idle range
// may never reach their indexes.
func (p *proposals) onTermCommitted(term uint64, refusal func() error, failed []Failed) []Failed {
	if term == p.committedTerm {
		return failed
	}
	p.committedTerm = term
	p.appended = slices.DeleteFunc(p.appended, func(x appendedProposal) bool {
		if x.term < term {
			failed = append(failed, Failed{x.id, refusal()})
		}
		return x.term < term
	})
	return failed
}

// rejectUnappended fails the proposals of this step that Raft accepted but did not append. Raft replaces a conf change
// by an empty entry if another one is pending.
func (l *Loop) rejectUnappended(g *group) {
	p := &g.proposals
	for _, ids := range [][]ProposalID{p.dropped, p.unappended} {
		for _, id := range ids {
			l.failProposal(id, &base.Throttled{
				What:       "membership changes of " + g.id.String(),
				RetryAfter: l.cfg.TickInterval,
			})
		}
	}
	p.dropped, p.unappended = nil, nil
}

// failAmbiguous fails all proposals with base.Ambiguous, because they may still take effect.
func (p *proposals) failAmbiguous(cause error, failed []Failed) []Failed {
	for _, x := range p.appended {
		failed = append(failed, Failed{x.id, &base.Ambiguous{Cause: cause}})
	}
	for _, id := range p.unappended {
		failed = append(failed, Failed{id, &base.Ambiguous{Cause: cause}})
	}
	*p = proposals{}
	return failed
}

// failAll fails all proposals with a definite error. The caller must know that none of them can take effect.
func (p *proposals) failAll(why error, failed []Failed) []Failed {
	for _, x := range p.appended {
		failed = append(failed, Failed{x.id, why})
	}
	for _, id := range p.unappended {
		failed = append(failed, Failed{id, why})
	}
	*p = proposals{}
	return failed
}

// commandsOf appends the commands of an entry to dst.
func commandsOf(e *raftpb.Entry, dst []Command) []Command {
	data := e.GetData()
	if e.GetType() == raftpb.EntryConfChangeV2 {
		var cc raftpb.ConfChangeV2
		if proto.Unmarshal(data, &cc) != nil {
			return dst
		}
		data = cc.GetContext()
	}
	return DecodeCommands(dst, data)
}

// propose handles a proposal. All proposals of a step for a range are passed to Raft together.
func (l *Loop) propose(p *Proposal) {
	g := l.group(p.Range)
	switch {
	case g == nil:
		l.failProposal(p.ID, &base.RangeMoved{Range: p.Range})
		return
	case g.role != raft.StateLeader:
		l.failProposal(p.ID, g.notLeader())
		return
	case g.lease.lapse.active:
		// The term may end soon, which would leave the outcome of a new entry unknown. A rejection is safe to retry.
		l.failProposal(p.ID, g.notLeader())
		return
	case p.Barrier != nil:
		l.proposeThroughBarrier(g, p)
		return
	case g.barriers != nil:
		l.deferProposal(g, p)
		return
	}
	l.enqueueProposal(g, p)
}

// enqueueProposal adds a proposal to those that the next flushProposals passes to Raft.
func (l *Loop) enqueueProposal(g *group, p *Proposal) {
	if len(g.proposals.pending) == 0 {
		l.proposing = append(l.proposing, g)
	}
	g.proposals.pending = append(g.proposals.pending, *p)
}

// flushProposals passes the pending proposals to Raft in order. A conf change is proposed on its own.
func (l *Loop) flushProposals() {
	for _, g := range l.proposing {
		pending := g.proposals.pending
		for from := 0; from < len(pending); {
			if pending[from].Change != nil {
				l.stepChange(g, &pending[from])
				from++
				continue
			}
			to := from
			for to < len(pending) && pending[to].Change == nil {
				to++
			}
			l.stepCommands(g, pending[from:to])
			from = to
		}
		clear(pending)
		g.proposals.pending = pending[:0]
		l.markReady(g)
	}
	clear(l.proposing)
	l.proposing = l.proposing[:0]
}

func (l *Loop) stepCommands(g *group, ps []Proposal) {
	ps = l.rejectOtherTerms(g, ps)
	if len(ps) == 0 {
		return
	}
	var entries []*raftpb.Entry
	for rest := ps; len(rest) > 0; {
		data, n := encodeCommands(rest, int(l.cfg.MaxBatchBytes))
		entries, rest = append(entries, &raftpb.Entry{Data: withChecksum(data)}), rest[n:]
	}
	l.stepEntries(g, entries, ps)
	if ps[0].Term != 0 && g.isShardRange() && !g.ownTermApplied() {
		g.repeatProbes() // the successor in a hand-over opens its epoch, and clients wait for that
	}
}

// rejectOtherTerms fails the proposals that require a term other than the current one, and returns the rest.
func (l *Loop) rejectOtherTerms(g *group, ps []Proposal) []Proposal {
	if !slices.ContainsFunc(ps, func(p Proposal) bool { return p.Term != 0 }) {
		return ps // the common case
	}
	term, kept := g.rawNode.BasicStatus().GetTerm(), make([]Proposal, 0, len(ps))
	for i := range ps {
		if ps[i].Term != 0 && ps[i].Term != term {
			l.failProposal(ps[i].ID, g.notLeader())
			continue
		}
		kept = append(kept, ps[i])
	}
	return kept
}

func (l *Loop) stepChange(g *group, p *Proposal) {
	if g.proposals.lastConfChange > g.applied || l.lentBeyondLease(g) {
		l.failProposal(p.ID, &base.Throttled{
			What:       "membership changes of " + g.id.String(),
			RetryAfter: l.cfg.TickInterval,
		})
		return
	}
	cc := proto.CloneOf(p.Change)
	cc.Context = withChecksum(EncodeProposal(p.ID, p.Data))
	data, err := proto.Marshal(cc)
	if err != nil {
		l.failProposal(p.ID, err)
		return
	}
	l.stepEntries(g, []*raftpb.Entry{{Type: raftpb.EntryConfChangeV2.Enum(), Data: data}}, []Proposal{*p})
}

// stepEntries proposes entries to Raft. If Raft drops them, they definitely have no effect.
func (l *Loop) stepEntries(g *group, entries []*raftpb.Entry, ps []Proposal) {
	err := g.rawNode.Step(&raftpb.Message{Type: raftpb.MsgProp.Enum(), From: new(uint64(g.replica)), Entries: entries})
	if err == nil {
		for i := range ps {
			g.proposals.unappended = append(g.proposals.unappended, ps[i].ID)
		}
		return
	}
	var refusal error = &base.Throttled{What: "proposals to " + g.id.String(), RetryAfter: base.ThrottleRetry}
	if g.rawNode.BasicStatus().RaftState != raft.StateLeader {
		refusal = g.notLeader()
	}
	for i := range ps {
		l.failProposal(ps[i].ID, refusal)
	}
}

func (l *Loop) failProposal(id ProposalID, err error) {
	l.effects.Failed = append(l.effects.Failed, Failed{id, err})
}
