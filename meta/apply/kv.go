package apply

import (
	"errors"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/desc"
)

// errResponseTooLarge answers a transaction that was applied. It is ambiguous, because the client cannot learn which
// branch ran, and must not repeat it.
var errResponseTooLarge = &base.Ambiguous{Cause: eval.ErrResponseTooLarge}

// evaluate executes a command on the range's keys. It checks the span at this point and not at the proposal, because an
// earlier log entry may have changed it.
func (p *pass) evaluate(cmd *kvpb.Command, mine bool) (cmdResult, error) {
	if refusal := p.bulkBusy(); refusal != nil && deletes(cmd) {
		return refused(refusal)
	}
	env := p.env(cmd, mine)
	response, err := p.data.Apply(&env, cmd)
	switch {
	case err == nil:
		p.update(&env)
		p.recordIndexWrite(cmd)
		if env.ResponseTooLarge {
			return refused(errResponseTooLarge)
		}
		return cmdResult{response: response, deferred: env.Deferred}, nil
	case errors.Is(err, eval.ErrOutOfSpan):
		return refused(p.moved())
	case errors.Is(err, eval.ErrLocked):
		return refused(p.locked())
	case eval.Refused(err):
		return refused(err)
	}
	return cmdResult{}, err
}

// recordIndexWrite reports a change to the range index by an ordinary write: dropping a keyspace deletes the index
// entries of its ranges one by one. For other writes it only reports that any entry may have changed.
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
func (p *pass) env(cmd *kvpb.Command, mine bool) eval.Env {
	env := eval.Env{
		Range:        p.id,
		Keyspace:     base.KeyspaceID(p.desc.KeyspaceId),
		Start:        p.desc.Start,
		End:          p.desc.End,
		Counters:     p.counters,
		NowMicros:    cmd.NowMicros,
		WantResponse: mine,
		WantPrev:     p.wantPrev,
		Bulk:         p.bulk,
		Intent:       p.intent,
		Converted:    desc.Converted(p.desc),
	}
	// Cairn's own keyspaces are small, and their readers expect every tombstone
	if env.Keyspace >= base.KeyspaceDefault {
		env.DeleteBytes = int(cmd.DeleteBytes)
	}
	if p.wantEvents {
		env.Events = &p.written
	}
	return env
}

func (p *pass) moved() error {
	return &base.RangeMoved{Range: p.id, Descriptors: []*metapb.RangeDescriptor{p.desc}}
}
