package standby

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/slots"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
)

// Slots
//
// The primary has a physical slot for each other member. Logical slots belong to users, and package slots decides what
// a standby does about them. This file carries that out.

// readySlot is a slot of the primary that the standby can install. A server loads slots only when it starts.
type readySlot struct {
	slots.Slot
	state []byte // the primary's file
}

// syncSlots makes the standby's slots follow the primary's. It returns the slots that the caller must install during a
// restart.
func (s *task) syncSlots(ctx context.Context, own, leader *pgx.Conn) ([]readySlot, error) {
	if err := session.DropSlots(ctx, own, "true" /* condition */); err != nil { // a former primary still has its slots
		return nil, err
	}
	timeline := s.leader.Source.Timeline
	originals, err := slots.Query(ctx, leader)
	if err != nil {
		return nil, err
	}
	copies, err := slots.Query(ctx, own)
	if err != nil {
		return nil, err
	}
	var known []string
	if len(copies) > 0 {
		known, err = slots.QueryKnown(ctx, leader, timeline, s.local.Server())
	}
	if err != nil {
		return nil, err
	}
	orphans := slots.ReadRecord(s.local.Server()).Orphans
	plan := slots.Compare(copies, originals, known, orphans)
	seen := slots.Without(slots.Names(originals), slots.Without(plan.Orphaned, known))
	record := slots.Record{Timeline: timeline, Names: seen, Orphans: plan.Orphaned}
	if s.local.State().Delayed { // the originals have advanced far beyond its data
		plan = slots.Compare(copies, nil /* originals */, append(known, seen...), orphans)
	}
	s.reportSlots(plan)
	for _, name := range plan.Drop {
		s.local.Log().Info("dropping a logical slot that the primary has dropped, or that is unusable", "slot", name)
		if _, err := own.Exec(ctx, "select pg_drop_replication_slot($1)", name); err != nil {
			return nil, err
		}
	}
	if err := record.Write(s.local.Server()); err != nil {
		return nil, err
	}
	for _, original := range plan.Advance {
		if err := s.advanceSlot(ctx, original); err != nil {
			return nil, err
		}
	}
	if len(plan.Missing) == 0 {
		return nil, s.local.WAL().DiscardBackfill()
	}
	return s.prepareSlots(ctx, own, leader, plan.Missing)
}

// reportSlots tells the operator about the slots that are not on both servers.
func (s *task) reportSlots(plan slots.Plan) {
	orphaned := ""
	if len(plan.Orphaned) > 0 {
		drop := "select pg_drop_replication_slot('" +
			strings.Join(plan.Orphaned, "'), pg_drop_replication_slot('") + "')"
		orphaned = fmt.Sprintf("the primary lacks logical slot %s, or has created it again, and this standby still "+
			"has it, which holds back vacuum: to use it, run cairn shard transfer %s --to %s; to give up its changes, "+
			"run this on the standby's machine: %s",
			strings.Join(plan.Orphaned, ", "), s.local.Name(), s.local.Node(),
			s.local.SQLCommand("" /* database */, drop))
	}
	s.local.Warnings().Clear(local.TopicSlots)
	reportMissing(s.local, slots.Names(plan.Missing))
	s.local.Warnings().Set(local.TopicOrphanedSlots, orphaned)
	if len(plan.Lost) > 0 {
		s.local.ReportLoss(fmt.Sprintf("logical slot %s was lost: it is unusable both on the primary and on this "+
			"standby, so resynchronize its consumer", strings.Join(plan.Lost, ", ")))
	} else if orphaned != "" {
		s.local.ReportLoss(fmt.Sprintf("on timeline %d, %s", s.leader.Source.Timeline, orphaned))
	}
}

// reportMissing keeps the logical slots that a standby lacks from being lost in a planned hand-over.
func reportMissing(in *local.Instance, names []string) {
	if len(names) == 0 {
		in.Warnings().Clear(local.TopicMissingSlots)
		return
	}
	in.Warnings().Setf(local.TopicMissingSlots,
		"logical slot %s is not on this standby yet, and would not survive a failover to it: the standby restarts to "+
			"get it when all others stream; to hand over without it, drop it or run cairn shard transfer %s --force",
		strings.Join(names, ", "), in.Name())
}

// CheckSlots compares the logical slots now, because one may have been created since the last upkeep. If the primary
// does not answer, the previous result stays. It is safe for concurrent use.
func (f *Follower) CheckSlots(ctx context.Context) {
	if !f.local.Observed().Streaming {
		return
	}
	if names, err := f.SlotsAtRisk(ctx); err == nil && f.local.Observed().Streaming {
		reportMissing(f.local, names)
	}
}

// advanceSlot moves the copy of a slot towards its original.
func (s *task) advanceSlot(ctx context.Context, original slots.Slot) error {
	conn, err := s.local.Dialer().Connect(ctx, "dbname="+session.QuoteOption(original.Database))
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	_, err = conn.Exec(ctx, `
		select pg_replication_slot_advance(slot_name, least($2::pg_lsn, confirmed_flush_lsn + $3::int8))
		from pg_replication_slots where slot_name = $1`,
		original.Name, wal.FormatLSN(original.Confirmed), maxSlotAdvance)
	return err
}

// prepareSlots continues to fetch what the missing slots need, and returns those for which it has everything.
func (s *task) prepareSlots(ctx context.Context, own, leader *pgx.Conn, missing []slots.Slot) ([]readySlot, error) {
	fits := false // whether the settings allow the missing slots; if not, the server would not start with them
	err := own.QueryRow(ctx, `
		select current_setting('wal_level') = 'logical'
		       and count(*) + $1 <= current_setting('max_replication_slots')::int
		from pg_replication_slots`,
		len(missing)).Scan(&fits)
	if !fits || err != nil {
		return nil, err
	}
	var ready []readySlot
	pauseAt := time.Now().Add(backfillPerUpkeep)
	for _, original := range missing {
		_, complete, err := s.backfill(ctx, leader, original, pauseAt)
		if err != nil {
			return nil, err
		} else if !complete {
			continue
		}
		slot := readySlot{Slot: original}
		const readState = "select pg_read_binary_file('pg_replslot/' || $1 || '/state')"
		if err := leader.QueryRow(ctx, readState, original.Name).Scan(&slot.state); err != nil {
			return nil, err
		}
		ready = append(ready, slot)
	}
	return ready, nil
}

// backfill fetches the WAL that a slot needs and the standby lacks, until the time pauseAt. It returns the names of
// those segments, and whether it has them all.
func (s *task) backfill(
	ctx context.Context, leader *pgx.Conn, original slots.Slot, pauseAt time.Time,
) (segments []string, complete bool, _ error) {
	dir := s.local.WAL()
	branch, err := dir.ReadBranch(s.leader.Source.Timeline)
	if err != nil || original.Restart > s.replayed {
		return nil, false, err
	}
	segments = dir.Lacking(branch, original.Restart, s.replayed)
	space, _, err := dir.Measure(s.replayed)
	if err != nil {
		return nil, false, err
	}
	left := dir.BackfillBytesLeft(branch, segments)
	if left > 0 && space.Free < left+archive.StandbyReserve(space.Size) {
		return nil, false, nil // the slot is copied after its consumer has advanced
	}
	complete, err = dir.Backfill(branch, segments, func(name string, offset int64) (chunk []byte, err error) {
		if time.Now().Before(pauseAt) { // the file is missing if the consumer has just advanced
			const readChunk = "select pg_read_binary_file('pg_wal/' || $1, $2, $3, true)"
			err = leader.QueryRow(ctx, readChunk, name, offset, backfillChunkBytes).Scan(&chunk)
		}
		return chunk, err
	})
	return segments, complete, err
}

// installSlots writes slots and their WAL into the stopped server. The shutdown may have removed more of that WAL. If
// it cannot be fetched at once, the slot waits for the next restart.
func (s *task) installSlots(ctx context.Context, leader *pgx.Conn, ready []readySlot) error {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	pauseAt := time.Now().Add(backfillPerUpkeep)
	for _, slot := range ready {
		segments, complete, err := s.backfill(ctx, leader, slot.Slot, pauseAt)
		if err != nil {
			return err
		} else if !complete {
			continue
		}
		if err := s.local.WAL().InstallBackfill(segments); err != nil {
			return err
		}
		if err := slots.Install(s.local.Server(), slot.Name, slot.state); err != nil {
			return err
		}
	}
	return nil
}

// SlotsAtRisk returns the logical slots of the primary that a hand-over to this copy would leave behind. It asks both
// servers now. A primary returns none.
func (f *Follower) SlotsAtRisk(ctx context.Context) ([]string, error) {
	c := f.local.LatestCopy()
	if c == nil || f.local.Leadership() != nil {
		return nil, nil
	}
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	leader, err := f.local.Dialer().ConnectPeer(ctx, c.Leader.Endpoint)
	if err != nil {
		return nil, err
	}
	defer leader.Close(ctx)
	originals, err := slots.Query(ctx, leader)
	if len(originals) == 0 || err != nil {
		return nil, err
	}
	own, err := f.local.Dialer().Connect(ctx)
	if err != nil {
		return nil, err
	}
	defer own.Close(ctx)
	copies, err := slots.Query(ctx, own)
	return slots.Names(slots.Compare(copies, originals, nil /* known */, nil /* orphans */).Missing), err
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
