package primary

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/slots"
	"github.com/cairndb/cairn/shard"
)

const (
	insufficientResources      = "53" // class of SQLSTATE
	configurationLimitExceeded = "53400"
)

// slotNames returns the physical slots that the primary c needs for the other members.
func slotNames(c shard.Copy) []string {
	names := []string{}
	for _, m := range c.Members {
		if m.Replica != c.Replica {
			names = append(names, conf.SlotName(m.Replica))
		}
	}
	return names
}

// ensureSlots gives the primary exactly the physical slots for c's members.
func ensureSlots(ctx context.Context, conn *pgx.Conn, c shard.Copy) error {
	names := slotNames(c)
	if err := session.DropSlots(ctx, conn, "slot_name <> all($2)", names); err != nil {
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
func (p *Task) ensureSlots(ctx context.Context, conn *pgx.Conn) error {
	err := ensureSlots(ctx, conn, *p.term.Members.Load())
	if e, ok := errors.AsType[*pgconn.PgError](err); ok && strings.HasPrefix(e.Code, insufficientResources) {
		p.lacksSlots.Store(true)
		p.local.Warnings().Setf(local.TopicSlots, "a copy waits for its slot: %s: %s", e.Message, p.slotRemedy(e))
		return nil
	}
	if err == nil && p.lacksSlots.Swap(false) {
		p.local.Warnings().Clear(local.TopicSlots)
	}
	return err
}

// slotRemedy returns what to do about an error of the class insufficientResources.
func (p *Task) slotRemedy(e *pgconn.PgError) string {
	if e.Code != configurationLimitExceeded {
		return "make room on this machine, or run cairn shard transfer " + p.local.Name()
	}
	return fmt.Sprintf("raise max_replication_slots, or list the slots with %s, and drop one with %s",
		p.local.SQLCommand("" /* database */, "select slot_name, active from pg_replication_slots"),
		p.dropCommand("NAME"))
}

func (p *Task) dropCommand(slot string) string {
	return p.local.SQLCommand("" /* database */, "select pg_drop_replication_slot('"+slot+"')")
}

// repairSlots creates missing slots, and replaces those that have exceeded max_slot_wal_keep_size. Their standbys are
// cloned when they return. It only reports the unusable slots of users.
func (p *Task) repairSlots(ctx context.Context, conn *pgx.Conn) error {
	var lost, unusable, missing []string
	if err := conn.QueryRow(ctx, `
		select (select array_agg(slot_name::text order by slot_name)
		        from pg_replication_slots where wal_status = 'lost' and slot_name ~ $2),
		       (select array_agg(slot_name::text order by slot_name)
		        from pg_replication_slots where wal_status = 'lost' and slot_name !~ $2),
		       (select array_agg(name) from unnest($1::text[]) name
		        where name not in (select slot_name from pg_replication_slots))`,
		slotNames(*p.term.Members.Load()), conf.SlotPattern).Scan(&lost, &unusable, &missing); err != nil {
		return err
	}
	p.reportUnusableSlots(unusable)
	if len(lost) > 0 {
		p.local.WarnOfEvent(local.TopicSlots, fmt.Sprintf(
			"the WAL of slot %s was removed, because it exceeded max_slot_wal_keep_size: "+
				"its standby is cloned again when it returns",
			strings.Join(lost, ", ")))
	} else if len(missing) == 0 && !p.lacksSlots.Load() {
		return nil
	}
	return p.local.Calls().RunIfIdle(func() error { // Confirm changes the slots too
		if len(missing) > 0 && !p.lacksSlots.Load() {
			p.local.Log().Warn("creating a slot again: it was dropped, but a standby needs it", "slots", missing)
		}
		return errors.Join(session.DropSlots(ctx, conn, "wal_status = 'lost'"), p.ensureSlots(ctx, conn))
	})
}

// reportUnusableSlots warns until the operator has dropped the slots that PostgreSQL has invalidated.
func (p *Task) reportUnusableSlots(names []string) {
	if len(names) == 0 {
		p.local.Warnings().Clear(local.TopicUnusableSlots)
		return
	}
	var commands []string
	for _, name := range names {
		commands = append(commands, p.dropCommand(name))
	}
	p.local.Warnings().Setf(local.TopicUnusableSlots,
		"slot %s is unusable, because its wal_status is lost: resynchronize its consumer after you run %s",
		strings.Join(names, ", "), strings.Join(commands, " && "))
}

// inheritSlots reports the logical slots that the new primary of a timeline lacks.
func (p *Promoter) inheritSlots(timeline shard.Epoch) {
	p.local.Warnings().Clear(local.TopicOrphanedSlots)
	lost, err := slots.Inherit(p.local.Server(), timeline)
	if err != nil { // the standbys then keep more slots than necessary
		p.local.Log().Warn("cannot record the logical slots of the new primary", "error", err)
	}
	if len(lost) == 0 {
		p.local.Warnings().Clear(local.TopicSlots)
		return
	}
	text := fmt.Sprintf("logical slot %s was lost in the change to timeline %d: a new slot would skip changes, "+
		"so hand over to a standby that reports the slot, or resynchronize its consumer",
		strings.Join(lost, ", "), timeline)
	p.local.WarnOfEvent(local.TopicSlots, text)
	p.local.ReportLoss(text)
}
