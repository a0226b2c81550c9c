package postgres

import (
	"context"
	"errors"
	"os"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard"
)

// Slots
//
// The primary has a physical slot for each other member. Logical slots belong to users. A consumer that finds its slot
// gone after a failover creates a new one, and silently skips the changes in between. So each standby keeps a copy of
// every logical slot, and advances it with the original.

const (
	slotPattern           = `^cairn_r\d+$`
	insufficientResources = "53" // class of SQLSTATE
)

// slotNames returns the physical slots that the primary c needs for the other members.
func slotNames(c shard.Copy) []string {
	names := []string{}
	for _, m := range c.Members {
		if m.Replica != c.Replica {
			names = append(names, slotName(m.Replica))
		}
	}
	return names
}

// ensureSlots gives the primary exactly the physical slots for c's members.
func ensureSlots(ctx context.Context, conn *pgx.Conn, c shard.Copy) error {
	names := slotNames(c)
	if err := dropSlots(ctx, conn, "slot_name <> all($2)", names); err != nil {
		return err
	}
	_, err := conn.Exec(ctx, `
		select pg_create_physical_replication_slot(name, true) from unnest($1::text[]) name
		where name not in (select slot_name from pg_replication_slots)`,
		names)
	return err
}

// ensureSlots creates the slots of the current members. If the server lacks the resources for a slot, such as disk
// space, it warns instead of failing. A missing slot only delays a new copy, whereas an error from Confirm would also
// prevent the hand-over to a healthy node.
func (p *primary) ensureSlots(ctx context.Context, conn *pgx.Conn) error {
	err := ensureSlots(ctx, conn, *p.term.members.Load())
	if e, ok := errors.AsType[*pgconn.PgError](err); ok && strings.HasPrefix(e.Code, insufficientResources) {
		p.lacksSlots.Store(true)
		p.local.warnings.setf(topicSlots, "a new copy waits for its slot: %s", e.Message)
		return nil
	}
	if err == nil && p.lacksSlots.Swap(false) {
		p.local.warnings.clear(topicSlots)
	}
	return err
}

// dropSlots drops the agent's physical slots that meet a condition, and ends their connections.
func dropSlots(ctx context.Context, conn *pgx.Conn, condition string, args ...any) error {
	return poll(ctx, func() (bool, error) {
		tag, err := conn.Exec(ctx, `
			select case when active then pg_terminate_backend(active_pid)
			            else pg_drop_replication_slot(slot_name) is null end
			from pg_replication_slots where slot_name ~ $1 and `+condition, append([]any{slotPattern}, args...)...)
		return tag.RowsAffected() == 0, err
	})
}

// repairSlots creates missing slots, and replaces those that have exceeded max_slot_wal_keep_size. Their standbys are
// cloned when they return.
func (p *primary) repairSlots(ctx context.Context, conn *pgx.Conn) error {
	var lost, missing []string
	if err := conn.QueryRow(ctx, `
		select (select array_agg(slot_name::text order by slot_name)
		        from pg_replication_slots where wal_status = 'lost'),
		       (select array_agg(name) from unnest($1::text[]) name
		        where name not in (select slot_name from pg_replication_slots))`,
		slotNames(*p.term.members.Load())).Scan(&lost, &missing); err != nil {
		return err
	}
	if len(lost) > 0 {
		p.local.warnings.setf(topicSlots,
			"the WAL of slot %s was removed, because it exceeded max_slot_wal_keep_size: "+
				"a standby is cloned again, other consumers must resynchronize",
			strings.Join(lost, ", "))
	} else if len(missing) == 0 && !p.lacksSlots.Load() {
		return nil
	}
	return p.local.calls.runIfIdle(func() error { // Confirm changes the slots too
		if len(missing) > 0 && !p.lacksSlots.Load() {
			p.local.log.Warn("creating a slot again: it was dropped, but a standby needs it", "slots", missing)
		}
		return errors.Join(dropSlots(ctx, conn, "wal_status = 'lost'"), p.ensureSlots(ctx, conn))
	})
}

// advanceOwnSlot moves this copy's slot to the end of the leader's WAL, before a clone. A receiver that asks for
// removed WAL moves the slot back to that WAL. The clone's checkpoint would then invalidate the slot, and PostgreSQL 18
// refuses to stream from an invalid slot. If the slot is invalid already, the leader soon replaces it.
func (l *leaderLink) advanceOwnSlot(ctx context.Context) {
	if !l.source.Managed {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	_ = poll(ctx, func() (bool, error) { // if the slot stays unusable, pg_basebackup reports the reason
		conn := l.session.conn
		_, err := conn.Exec(ctx, "select pg_replication_slot_advance($1, pg_current_wal_flush_lsn())", l.slot())
		return err == nil || conn.IsClosed(), nil
	})
}

// logicalSlot is a logical replication slot whose creation has finished.
type logicalSlot struct {
	Name, Plugin, Database string
	Confirmed              uint64
	Lost                   bool
	Segment                string // name of the first WAL file that it needs, without the timeline; only on a primary
}

func queryLogicalSlots(ctx context.Context, conn *pgx.Conn) ([]logicalSlot, error) {
	return queryAll[logicalSlot](ctx, conn, `
		select slot_name, plugin, database, (confirmed_flush_lsn - '0/0')::int8, coalesce(wal_status = 'lost', true),
		       case when pg_is_in_recovery() then '' else coalesce(substr(pg_walfile_name(restart_lsn + 1), 9), '') end
		from pg_replication_slots where not temporary and confirmed_flush_lsn is not null
		     and (pg_is_in_recovery() or wal_status <> 'lost')`)
}

// syncSlots makes the standby's slots follow the primary's. For the slots that the standby lacks, it returns the
// primary's state files by slot name. The caller must install them during a restart, because a server loads slots only
// when it starts.
func (s *standby) syncSlots(ctx context.Context, local, leader *pgx.Conn) (files map[string][]byte, err error) {
	if err := dropSlots(ctx, local, "true" /* condition */); err != nil { // a former primary still has its slots
		return nil, err
	}
	originals, err := queryLogicalSlots(ctx, leader)
	if err != nil {
		return nil, err
	}
	if s.local.state.Load().Delayed { // the slots have advanced far beyond its data
		originals = nil
	}
	copies, err := queryLogicalSlots(ctx, local)
	if err != nil {
		return nil, err
	}
	for _, c := range copies {
		i := slices.IndexFunc(originals, func(o logicalSlot) bool {
			return o.Name == c.Name && o.Plugin == c.Plugin && o.Database == c.Database
		})
		if i < 0 || c.Lost {
			s.local.log.Info("dropping a logical slot that the primary does not have, or that has lost its WAL",
				"slot", c.Name)
			_, err = local.Exec(ctx, "select pg_drop_replication_slot($1)", c.Name)
		} else {
			err = s.advanceSlot(ctx, c, originals[i].Confirmed)
			originals = slices.Delete(originals, i, i+1)
		}
		if err != nil {
			return nil, err
		}
	}
	fits := false // whether the settings allow the missing slots; if not, the server would not start with them
	if err := local.QueryRow(ctx, `
		select current_setting('wal_level') = 'logical'
		       and count(*) + $1 <= current_setting('max_replication_slots')::int
		from pg_replication_slots`,
		len(originals)).Scan(&fits); err != nil {
		return nil, err
	}
	files, s.local.missingSlots = map[string][]byte{}, nil
	for _, o := range originals {
		s.local.missingSlots = append(s.local.missingSlots, o.Name)
		// If the standby lacks the oldest WAL that the slot needs, the slot is copied after its consumer has advanced.
		if !fits || len(s.local.wal.files("????????"+o.Segment)) == 0 {
			continue
		}
		var file []byte
		if err := leader.QueryRow(ctx, "select pg_read_binary_file('pg_replslot/' || $1 || '/state')",
			o.Name).Scan(&file); err != nil {
			return nil, err
		}
		files[o.Name] = file
	}
	if len(s.local.missingSlots) == 0 {
		s.local.warnings.clear(topicSlots)
	} else {
		s.local.warnings.setf(topicSlots, "logical slot %s is not on this standby yet, and would not survive a failover to it",
			strings.Join(s.local.missingSlots, ", "))
	}
	return files, nil
}

func (s *standby) advanceSlot(ctx context.Context, slot logicalSlot, to uint64) error {
	if slot.Confirmed >= to {
		return nil
	}
	conn, err := s.local.dialer.connect(ctx, "dbname="+quoteOption(slot.Database))
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	_, err = conn.Exec(ctx, "select pg_replication_slot_advance($1, $2::pg_lsn)",
		slot.Name, formatLSN(min(to, slot.Confirmed+maxSlotAdvance)))
	return err
}

// followPhysicalSlots advances the standby's copies of the users' physical slots, and returns the names of the slots
// that the standby lacks. It does not create those slots, because it could not tell later when to drop them: a slot on
// a standby may also have another consumer.
func followPhysicalSlots(ctx context.Context, local, leader *pgx.Conn) (missing []string, err error) {
	var originals map[string]string
	err = leader.QueryRow(ctx, `
		select coalesce(jsonb_object_agg(slot_name, coalesce(restart_lsn, '0/0')), '{}') from pg_replication_slots
		where slot_type = 'physical' and not temporary and slot_name !~ $1 and not starts_with(slot_name, $2)`,
		slotPattern, upstreamSlotPrefix).Scan(&originals)
	if err != nil || len(originals) == 0 {
		return nil, err
	}
	if _, err := local.Exec(ctx, `
		select pg_replication_slot_advance(slot_name, least(value::pg_lsn, pg_last_wal_replay_lsn()))
		from jsonb_each_text($1) join pg_replication_slots on slot_name = key
		where slot_type = 'physical' and not active and restart_lsn < least(value::pg_lsn, pg_last_wal_replay_lsn())`,
		originals); err != nil {
		return nil, err
	}
	err = local.QueryRow(ctx, `
		select array_agg(key order by key) from jsonb_each_text($1)
		where key not in (select slot_name::text from pg_replication_slots where restart_lsn is not null)`,
		originals).Scan(&missing)
	return missing, err
}

// installSlots writes slots into a stopped server. A crash leaves at most a directory with the suffix .tmp, which the
// server deletes when it starts.
func (s *standby) installSlots(files map[string][]byte) error {
	for name, content := range files {
		dir := s.local.server.path("pg_replslot", name)
		if err := os.MkdirAll(dir+".tmp", 0o700); err != nil {
			return err
		}
		if _, err := writeFile(dir+".tmp/state", string(content)); err != nil {
			return err
		}
		if err := errors.Join(os.Rename(dir+".tmp", dir), platform.SyncDir(s.local.server.path("pg_replslot"))); err != nil {
			return err
		}
	}
	return nil
}

// reportLostSlots warns about the logical slots that a new primary lacks.
func (p *promoter) reportLostSlots() {
	if len(p.local.missingSlots) == 0 {
		p.local.warnings.clear(topicSlots)
		return
	}
	p.local.warnings.setf(topicSlots,
		"logical slot %s was lost in the failover: a new slot would skip changes, so resynchronize its consumer",
		strings.Join(p.local.missingSlots, ", "))
	p.local.missingSlots = nil
}
