package session

import (
	"context"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Sender is a connection of a standby to the primary.
type Sender struct {
	PID               int
	Name              string
	Streaming         bool
	Listed            bool // its copy of synchronous_standby_names has its name
	Flushed, Replayed uint64
}

// MayBeListed reports whether the sender may take part in releasing commits. The server hides whether a sender is
// listed until it has processed the standby's first answer.
func (s Sender) MayBeListed() bool {
	canVote := strings.HasPrefix(s.Name, "cairn_") && !strings.HasSuffix(s.Name, conf.NonVoterSuffix)
	return s.Listed || canVote && s.Streaming && s.Flushed == 0
}

// QuerySenders returns the primary's WAL senders. It avoids the view pg_stat_replication, which a lock on pg_authid
// would block.
func QuerySenders(ctx context.Context, conn *pgx.Conn) ([]Sender, error) {
	return QueryAll[Sender](ctx, conn, `
		select pid, application_name, w.state = 'streaming', sync_priority > 0,
		       coalesce(flush_lsn - '0/0', 0)::int8, coalesce(replay_lsn - '0/0', 0)::int8
		from pg_stat_get_activity(null) join pg_stat_get_wal_senders() w using (pid)`)
}

// FindSender returns the zero sender if no connection has that name.
func FindSender(senders []Sender, name string) Sender {
	if i := slices.IndexFunc(senders, func(s Sender) bool { return s.Name == name }); i >= 0 {
		return senders[i]
	}
	return Sender{}
}

// FindVoter returns the sender of a member of c that streams as a whole copy, or the zero sender.
func FindVoter(senders []Sender, c shard.Copy, replica uint64) Sender {
	return FindSender(senders, conf.WholeName(c, replica))
}

// FindNonVoter returns the sender of a member that is not whole, or the zero sender.
func FindNonVoter(senders []Sender, _ shard.Copy, replica uint64) Sender {
	return FindSender(senders, conf.NonVoterName(replica))
}

// MajorityStreams reports whether the leader c and the standbys that stream are a quorum. find is FindVoter or
// FindNonVoter.
func MajorityStreams(c shard.Copy, senders []Sender, find func([]Sender, shard.Copy, uint64) Sender) bool {
	return c.Committed(func(m shard.Member) uint64 {
		if s := find(senders, c, m.Replica); m.Replica == c.Replica || s.Streaming && s.Replayed > 0 {
			return 1
		}
		return 0
	}) == 1
}

// DropSlots drops the agent's physical slots that meet a condition, and ends their connections.
func DropSlots(ctx context.Context, conn *pgx.Conn, condition string, args ...any) error {
	return tasks.Poll(ctx, func() (bool, error) {
		tag, err := conn.Exec(ctx, `
			select case when active then pg_terminate_backend(active_pid)
			            else pg_drop_replication_slot(slot_name) is null end
			from pg_replication_slots where slot_name ~ $1 and `+condition, append([]any{conf.SlotPattern}, args...)...)
		return tag.RowsAffected() == 0, err
	})
}
