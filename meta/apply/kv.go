package apply

import (
	"errors"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/desc"
)

// errResponseTooLarge is returned for a transaction that was applied, but whose response is too large to send. The
// error is ambiguous, because the client cannot learn which branch ran, and must not repeat the transaction.
var errResponseTooLarge = &base.Ambiguous{Cause: eval.ErrResponseTooLarge}

// evaluate executes a command on the range's keys. The keys are checked against the range's span now, and not when the
// command is proposed, because an earlier log entry may have changed the span.
func (p *pass) evaluate(cmd *kvpb.Command, proposedHere bool) (cmdResult, error) {
	if refusal := p.checkBulkDeleteLimit(); refusal != nil && mayDeleteSpan(cmd) {
		return refused(refusal)
	}
	env := p.env(cmd, proposedHere)
	response, err := p.data.Apply(&env, cmd)
	switch {
	case err == nil:
		p.updateFromEnv(&env)
		p.recordIndexWrite(cmd)
		if env.ResponseTooLarge {
			return refused(errResponseTooLarge)
		}
		return cmdResult{response: response, deferred: env.Deferred}, nil
	case errors.Is(err, eval.ErrOutOfSpan):
		return refused(p.movedError())
	case errors.Is(err, eval.ErrLocked):
		return refused(p.lockedBy(env.Blocker))
	case eval.Refused(err):
		return refused(err)
	}
	return cmdResult{}, err
}

// recordIndexWrite adds an IndexChange if an ordinary write has modified the range index. The deletion of a single key,
// which is how a dropped keyspace leaves the index, is reported with that key. Any other write is reported without a
// key, which means that any entry may have changed.
func (p *pass) recordIndexWrite(cmd *kvpb.Command) {
	if ks := base.KeyspaceID(p.desc.KeyspaceId); ks != base.KeyspaceMeta && ks != base.KeyspaceRoot {
		return
	}
	if _, ok := cmd.Body.(*kvpb.Command_Compaction); ok {
		return
	}
	entry := IndexChange{}
	if body, ok := cmd.Body.(*kvpb.Command_DeleteRange); ok {
		req := &pb.DeleteRangeRequest{}
		if proto.Unmarshal(body.DeleteRange, req) == nil && len(req.RangeEnd) == 0 {
			entry.Key = req.Key
		}
	}
	p.out.IndexChanges = append(p.out.IndexChanges, entry)
}

// env returns the environment for a command. It collects events if they are enabled.
func (p *pass) env(cmd *kvpb.Command, wantResponse bool) eval.Env {
	env := eval.Env{
		Range:        p.id,
		Keyspace:     base.KeyspaceID(p.desc.KeyspaceId),
		Start:        p.desc.Start,
		End:          p.desc.End,
		Counters:     p.counters,
		NowMicros:    cmd.NowMicros,
		WantResponse: wantResponse,
		WantPrev:     p.wantPrev,
		Bulk:         p.bulk,
		Intents:      p.intents,
		Converted:    desc.Converted(p.desc),
	}
	// Cairn's own keyspaces use no bulk deletions: they are small, and their readers expect every tombstone.
	if env.Keyspace >= base.KeyspaceDefault {
		env.DeleteBytes = int(cmd.DeleteBytes)
	}
	if p.wantEvents {
		env.Events = &p.commandEvents
	}
	return env
}

func (p *pass) movedError() error {
	return &base.RangeMoved{Range: p.id, Descriptors: []*metapb.RangeDescriptor{p.desc}}
}
