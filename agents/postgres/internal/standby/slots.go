package standby

import (
	"context"
	"errors"
	"os"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard/supervisor"
)

// Slots
//
// The primary has a physical slot for each other member. Logical slots belong to users. A consumer that finds its slot
// gone after a failover creates a new one, and silently skips the changes in between. So each standby keeps a copy of
// every logical slot, and advances it with the original.

// logicalSlot is a logical replication slot whose creation has finished.
type logicalSlot struct {
	Name, Plugin, Database string
	Confirmed              uint64
	Lost                   bool
	Segment                string // name of the first WAL file that it needs, without the timeline; only on a primary
}

func queryLogicalSlots(ctx context.Context, conn *pgx.Conn) ([]logicalSlot, error) {
	return session.QueryAll[logicalSlot](ctx, conn, `
		select slot_name, plugin, database, (confirmed_flush_lsn - '0/0')::int8, coalesce(wal_status = 'lost', true),
		       case when pg_is_in_recovery() then '' else coalesce(substr(pg_walfile_name(restart_lsn + 1), 9), '') end
		from pg_replication_slots where not temporary and confirmed_flush_lsn is not null
		     and (pg_is_in_recovery() or wal_status <> 'lost')`)
}

// syncSlots makes the standby's slots follow the primary's. For the slots that the standby lacks, it returns the
// primary's state files by slot name. The caller must install them during a restart, because a server loads slots only
// when it starts.
func (s *task) syncSlots(ctx context.Context, own, leader *pgx.Conn) (files map[string][]byte, err error) {
	if err := session.DropSlots(ctx, own, "true" /* condition */); err != nil { // a former primary still has its slots
		return nil, err
	}
	originals, err := queryLogicalSlots(ctx, leader)
	if err != nil {
		return nil, err
	}
	if s.local.State().Delayed { // the slots have advanced far beyond its data
		originals = nil
	}
	copies, err := queryLogicalSlots(ctx, own)
	if err != nil {
		return nil, err
	}
	for _, c := range copies {
		i := slices.IndexFunc(originals, func(o logicalSlot) bool {
			return o.Name == c.Name && o.Plugin == c.Plugin && o.Database == c.Database
		})
		if i < 0 || c.Lost {
			s.local.Log().Info("dropping a logical slot that the primary does not have, or that has lost its WAL",
				"slot", c.Name)
			_, err = own.Exec(ctx, "select pg_drop_replication_slot($1)", c.Name)
		} else {
			err = s.advanceSlot(ctx, c, originals[i].Confirmed)
			originals = slices.Delete(originals, i, i+1)
		}
		if err != nil {
			return nil, err
		}
	}
	fits := false // whether the settings allow the missing slots; if not, the server would not start with them
	if err := own.QueryRow(ctx, `
		select current_setting('wal_level') = 'logical'
		       and count(*) + $1 <= current_setting('max_replication_slots')::int
		from pg_replication_slots`,
		len(originals)).Scan(&fits); err != nil {
		return nil, err
	}
	files = map[string][]byte{}
	var missing []string
	defer func() { s.local.SetMissingSlots(missing) }()
	for _, o := range originals {
		missing = append(missing, o.Name)
		// If the standby lacks the oldest WAL that the slot needs, the slot is copied after its consumer has advanced.
		if !fits || len(s.local.WAL().Files("????????"+o.Segment)) == 0 {
			continue
		}
		var file []byte
		if err := leader.QueryRow(ctx, "select pg_read_binary_file('pg_replslot/' || $1 || '/state')",
			o.Name).Scan(&file); err != nil {
			return nil, err
		}
		files[o.Name] = file
	}
	if len(missing) == 0 {
		s.local.Warnings().Clear(local.TopicSlots)
	} else {
		s.local.Warnings().Setf(local.TopicSlots,
			"logical slot %s is not on this standby yet, and would not survive a failover to it",
			strings.Join(missing, ", "))
	}
	return files, nil
}

func (s *task) advanceSlot(ctx context.Context, slot logicalSlot, to uint64) error {
	if slot.Confirmed >= to {
		return nil
	}
	conn, err := s.local.Dialer().Connect(ctx, "dbname="+session.QuoteOption(slot.Database))
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	_, err = conn.Exec(ctx, "select pg_replication_slot_advance($1, $2::pg_lsn)",
		slot.Name, wal.FormatLSN(min(to, slot.Confirmed+maxSlotAdvance)))
	return err
}

// followPhysicalSlots advances the standby's copies of the users' physical slots, and returns the names of the slots
// that the standby lacks. It does not create those slots, because it could not tell later when to drop them: a slot on
// a standby may also have another consumer.
func followPhysicalSlots(ctx context.Context, own, leader *pgx.Conn) (missing []string, err error) {
	var originals map[string]string
	err = leader.QueryRow(ctx, `
		select coalesce(jsonb_object_agg(slot_name, coalesce(restart_lsn, '0/0')), '{}') from pg_replication_slots
		where slot_type = 'physical' and not temporary and slot_name !~ $1 and not starts_with(slot_name, $2)`,
		conf.SlotPattern, conf.UpstreamSlotPrefix).Scan(&originals)
	if err != nil || len(originals) == 0 {
		return nil, err
	}
	if _, err := own.Exec(ctx, `
		select pg_replication_slot_advance(slot_name, least(value::pg_lsn, pg_last_wal_replay_lsn()))
		from jsonb_each_text($1) join pg_replication_slots on slot_name = key
		where slot_type = 'physical' and not active and restart_lsn < least(value::pg_lsn, pg_last_wal_replay_lsn())`,
		originals); err != nil {
		return nil, err
	}
	err = own.QueryRow(ctx, `
		select array_agg(key order by key) from jsonb_each_text($1)
		where key not in (select slot_name::text from pg_replication_slots where restart_lsn is not null)`,
		originals).Scan(&missing)
	return missing, err
}

// installSlots writes slots into a stopped server. A crash leaves at most a directory with the suffix .tmp, which the
// server deletes when it starts.
func (s *task) installSlots(files map[string][]byte) error {
	for name, content := range files {
		dir := s.local.Server().Path("pg_replslot", name)
		if err := os.MkdirAll(dir+".tmp", 0o700); err != nil {
			return err
		}
		if _, err := supervisor.WriteFile(dir+".tmp/state", string(content)); err != nil {
			return err
		}
		err := errors.Join(os.Rename(dir+".tmp", dir), supervisor.SyncDir(s.local.Server().Path("pg_replslot")))
		if err != nil {
			return err
		}
	}
	return nil
}
