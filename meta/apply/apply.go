// Package apply implements the replicated state machine of a range: it turns committed log entries into writes and
// outcomes.
//
// All replicas of a range apply the same entries in the same order to the same state, and produce the same bytes. So
// the effect of an entry depends only on the range's replicated state and on the entry, not on a clock, the node, or
// the grouping of entries. The effects, counters, descriptor, and applied index and term are written in one batch, so
// they are consistent after any crash.
//
// A command may be refused, for example for a stale generation, keys of another range, or a compacted revision. This
// outcome is the same on every replica, and changes only the applied index. An entry that is corrupt or unknown to this
// version is never skipped: Apply fails, and the store stops before its state can diverge.
package apply

import (
	"bytes"
	"errors"
	"fmt"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/versioncache"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/watchhub"
	"github.com/cairndb/cairn/raftgroup"
)

// Replica is the part of a range's replicated state that is kept in memory; the rest is in the engine. It is ahead of
// the engine until the last batch passed to Apply is committed. If that fails, the Replica must be loaded again. A
// Replica is not safe for concurrent use. Its descriptors are immutable.
type Replica struct {
	id        base.RangeID
	desc      *metapb.RangeDescriptor
	counters  eval.Counters
	applied   position
	lastGrant int64                // sequence number of the last lease grant
	bulk      *eval.BulkDeletes    // the unfinished bulk deletions, or nil
	intents   eval.Intents         // the prepared transactions
	records   *kvpb.TxnRecords     // the commit records of transactions anchored here, or nil
	latest    *eval.LatestVersions // caches the latest version of keys; nil until UseCache or Apply

	wantEvents, wantPrev bool
}

// position is a log position.
type position struct{ index, term uint64 }

// Result is the result of Apply. It can be reused for the next call, which overwrites Outcomes.
type Result struct {
	Applied raftgroup.Applied
	// Outcomes has the outcomes of this node's own proposals, in log order.
	Outcomes []Outcome
	// Splits has the right-hand sides of splits, in log order. The batch has their replicated state. The store adds the
	// Raft state of this node's replica before it commits (node/store/split.go).
	Splits []*metapb.RangeDescriptor
	// Merges has the ranges that were subsumed, in log order. The batch deletes their range-local state. The store
	// removes their replicas (node/store/merge.go).
	Merges []*kvpb.FrozenRange
	// IndexChanges has the changes to range index entries stored in this range, in log order.
	IndexChanges []IndexChange
	// Events has the changes to the range's keys, in log order, if enabled by WantEvents. A bulk deletion has too many
	// events: Events is then empty, and EventsOmitted is set.
	Events        []*watchhub.Event
	EventsOmitted bool
	// Leases has the leases anchored in the range that were granted, attached, marked as ending or revoked, in log
	// order. LeasesMoved reports that a split or merge changed the set of leases, so that the caller must read them
	// again (eval.ReadLeases).
	Leases      []LeaseChange
	LeasesMoved bool
}

// IndexChange is a changed entry of the range index. Descriptor is nil if it was deleted. Without a Key, any entry may
// have changed.
type IndexChange struct {
	Key        []byte
	Descriptor *metapb.RangeDescriptor
}

// Outcome is the outcome of a proposal: Response, or Err if the command was refused.
type Outcome struct {
	ID       raftgroup.ProposalID
	Response proto.Message
	Err      error
}

// ID returns the range's id.
func (r *Replica) ID() base.RangeID { return r.id }

// Descriptor returns the descriptor after the last applied entry. It must not be modified.
func (r *Replica) Descriptor() *metapb.RangeDescriptor { return r.desc }

// Counters returns the revisions after the last applied entry.
func (r *Replica) Counters() eval.Counters { return r.counters }

// AppliedIndex returns the index of the last applied entry.
func (r *Replica) AppliedIndex() uint64 { return r.applied.index }

// AppliedTerm returns the term of the last applied entry.
func (r *Replica) AppliedTerm() uint64 { return r.applied.term }

// WantEvents sets whether Apply returns events for the range's keys, and whether these include the previous versions.
func (r *Replica) WantEvents(events, prev bool) { r.wantEvents, r.wantPrev = events, prev }

// UseCache makes the replica keep the latest versions of its keys in a scope of a shared cache, instead of a small
// cache of its own. The scope must be empty, or the Cache of a Replica with the same state.
func (r *Replica) UseCache(keys versioncache.Scope) { r.latest = eval.NewLatestVersions(keys) }

// Cache returns the scope that the replica uses. It requires an earlier call of UseCache or Apply.
func (r *Replica) Cache() versioncache.Scope { return r.latest.Keys() }

// Apply applies entries, which must directly follow the entries applied before, and writes their effects to the
// Applier's indexed batch. Several ranges can share one Applier, and with it an engine iterator, whose creation
// accounts for most of the cost of a single command. self is the local node; only the commands that it proposed get
// responses. After an error the batch must not be committed.
func (r *Replica) Apply(data *eval.Applier, entries []*raftpb.Entry, self base.NodeID, out *Result) error {
	*out = Result{Applied: raftgroup.Applied{Range: r.id}, Outcomes: out.Outcomes[:0]}
	before := *r
	localReplica := desc.ReplicaOn(r.desc, self)
	if r.latest == nil {
		r.UseCache(versioncache.New(0 /* minimum size */, 0 /* salt */).NewScope())
	}
	p := pass{Replica: r, batch: data.Batch(), data: data, self: self, out: out}
	data.UseCache(r.latest)
	err := p.applyEntries(entries)
	data.UseCache(nil) // the cache belongs to this range
	if err != nil {
		return err
	}
	assert.Debug(r.counters.Revision >= before.counters.Revision, "the revision of a range decreases")
	assert.Debug(r.counters.Compacted >= before.counters.Compacted, "compacted revisions become readable again")
	assert.Debug(r.desc.Generation >= before.desc.Generation, "the generation of a range decreases")
	assert.Debug(r.desc.NextReplicaId >= before.desc.NextReplicaId, "a range may reuse the ID of a replica")
	assert.Debug(r.desc.RangeId == before.desc.RangeId && bytes.Equal(r.desc.Start, before.desc.Start),
		"a range changes its ID or its first key")
	if err := r.writeChanged(p.batch, &before); err != nil {
		return err
	}
	if out.EventsOmitted {
		out.Events = nil
	}
	out.Applied.Index = r.applied.index
	if r.desc != before.desc {
		out.Applied.Descriptor = r.desc
	}
	// A replica that was removed and added again has a new id. The old one counts as removed.
	out.Applied.Removed = localReplica == nil || desc.Replica(r.desc, base.ReplicaID(localReplica.ReplicaId)) == nil
	return nil
}

// pass is the state of one call of Apply.
type pass struct {
	*Replica
	batch engine.Batch
	data  *eval.Applier // all writes to the range's data go through it
	self  base.NodeID
	out   *Result

	commands      []raftgroup.Command  // the commands of the current entry
	proposal      raftgroup.ProposalID // of the current command
	commandEvents []eval.Event         // events of the current command, if enabled
}

// resetCaches drops cached keys and leases, after the range's keys have changed.
func (p *pass) resetCaches() {
	p.UseCache(p.Cache().NewSibling())
	p.data.UseCache(nil)
	p.out.LeasesMoved = true
}

func (p *pass) applyEntries(entries []*raftpb.Entry) error {
	for _, e := range entries {
		if e.GetIndex() != p.applied.index+1 || e.GetTerm() < p.applied.term {
			return p.corrupt(e, fmt.Errorf("expected the entry after index %d, term %d",
				p.applied.index, p.applied.term))
		}
		if err := p.applyEntry(e); err != nil {
			return err
		}
		p.applied = position{e.GetIndex(), e.GetTerm()}
	}
	return nil
}

func (p *pass) applyEntry(e *raftpb.Entry) error {
	if err := raftgroup.VerifyEntry(e); err != nil {
		return p.corrupt(e, err)
	}
	data := e.GetData()
	var change *raftpb.ConfChangeV2
	switch e.GetType() {
	case raftpb.EntryNormal:
		if len(data) == 0 {
			return nil // a new leader's empty entry, which commits earlier ones
		}
	case raftpb.EntryConfChangeV2:
		change = &raftpb.ConfChangeV2{}
		if err := proto.Unmarshal(data, change); err != nil {
			return p.corrupt(e, err)
		}
		data = change.GetContext()
	default:
		return p.corrupt(e, fmt.Errorf("unknown entry type %s", e.GetType()))
	}
	p.commands = raftgroup.DecodeCommands(p.commands[:0], data)
	if len(p.commands) == 0 {
		return p.corrupt(e, errNoProposal)
	}
	for _, c := range p.commands {
		if err := p.applyProposal(e, c.ID, c.Data, change); err != nil {
			return err
		}
	}
	return nil
}

// applyProposal applies one of the commands of an entry, independently of the others.
func (p *pass) applyProposal(e *raftpb.Entry, id raftgroup.ProposalID, body []byte, change *raftpb.ConfChangeV2) error {
	cmd := &kvpb.Command{}
	if err := proto.Unmarshal(body, cmd); err != nil {
		return p.corrupt(e, err)
	}
	p.proposal = id
	proposedHere := id.Node == p.self
	res, err := p.applyCommand(input{Command: cmd, change: change, proposedHere: proposedHere})
	if err != nil {
		return fmt.Errorf("%s: entry %d of term %d: %w", p.id, e.GetIndex(), e.GetTerm(), err)
	}
	for i := range p.commandEvents {
		if p.out.EventsOmitted {
			break
		}
		p.out.Events = append(p.out.Events, watchhub.EncodeEvent(&p.commandEvents[i]))
	}
	p.commandEvents = base.Emptied(p.commandEvents)
	if res.deferred != nil {
		res.deferred.ProposalNode, res.deferred.ProposalSeq = uint64(id.Node), id.Seq
		return nil
	}
	if proposedHere && !res.answeredByIntent {
		p.out.Outcomes = append(p.out.Outcomes, Outcome{ID: id, Response: res.response, Err: res.refusal})
	}
	return nil
}

// cmdResult is the result of a command. It is the same on every replica, except that response is only set for the
// node's own proposals.
type cmdResult struct {
	response proto.Message
	refusal  error
	deferred *kvpb.BulkDelete // the deletion whose completion answers the proposal
	// answeredByIntent is set if the execution of an intent answers the proposal, now or later.
	answeredByIntent bool
}

// refused builds the result of a rejected command: the client receives the error, and the store keeps running. It does
// not undo what the command has already written.
func refused(why error) (cmdResult, error) { return cmdResult{refusal: why}, nil }

// applyCommand executes a command, if the range accepts its kind. An error stops the store.
func (p *pass) applyCommand(c input) (cmdResult, error) {
	kind := kindOf(c.Command)
	if kind != unknownKind && kind.confChange != (c.change != nil) {
		return refused(errConfChange)
	}
	if desc.IsFrozen(p.desc) && !kind.whileFrozen {
		return refused(desc.FrozenError(p.desc))
	}
	if base.KeyspaceID(p.desc.KeyspaceId).Managed() {
		if err := p.checkShardRule(kind.onShard); err != nil {
			return refused(err)
		}
	}
	return kind.apply(p, c)
}

// checkShardRule returns an error unless the range, which stands for a shard, accepts a command with this rule.
func (p *pass) checkShardRule(rule shardRule) error {
	switch {
	case rule == allowed, rule == allowedIfPartitioned && desc.Partitioned(p.desc):
		return nil
	case rule == allowedInCut:
		return p.checkCut()
	}
	return errManaged
}

var (
	errNoProposal = errors.New("the entry has no proposal ID")
	errConfChange = errors.New("membership changes, and no other commands, must be proposed as a Raft conf change")
	errManaged    = errors.New("the range stands for a shard of a database, and holds no keys")
	errUnknown    = errors.New("unknown command: a newer version proposed it; upgrade this node")
)

func (r *Replica) corrupt(e *raftpb.Entry, cause error) error {
	return &base.Corruption{
		Where: fmt.Sprintf("%s: entry %d of term %d", r.id, e.GetIndex(), e.GetTerm()),
		Cause: cause,
	}
}
