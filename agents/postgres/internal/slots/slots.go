// Package slots keeps the logical replication slots of users across changes of the primary.
//
// A consumer that finds its slot gone creates a new one, and silently skips the changes in between. So each standby
// keeps a copy of every logical slot, and advances it with the original. A slot that the primary lacks was either
// dropped there, or has never arrived there, and then a standby's copy may be the last one. A standby therefore drops
// its copy only if it knows that the present primary once had the slot (Record).
package slots

import (
	"context"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/session"
)

// Slot is a persistent logical slot whose creation has finished.
type Slot struct {
	Name, Plugin, Database string
	Restart, Confirmed     uint64 // LSNs: the oldest WAL that it needs, and the progress of its consumer
	Invalid                bool   // the server has removed WAL or catalog rows that it needs
}

// Plan is what a standby does about its copies of slots.
type Plan struct {
	Advance  []Slot   // originals whose copies are behind
	Missing  []Slot   // originals of which the standby has no usable copy
	Drop     []string // copies that are dropped
	Lost     []string // those among Drop whose original is neither usable nor known to have been dropped
	Orphaned []string // copies that are kept, although the primary has no usable original
}

// Query returns the slots of a server.
func Query(ctx context.Context, conn *pgx.Conn) ([]Slot, error) {
	return session.QueryAll[Slot](ctx, conn, `
		select slot_name, plugin, database, coalesce(restart_lsn - '0/0', 0)::int8, (confirmed_flush_lsn - '0/0')::int8,
		       coalesce(wal_status = 'lost', true)
		from pg_replication_slots where not temporary and confirmed_flush_lsn is not null order by slot_name`)
}

// Compare decides what a standby does. known has the slots that the present primary is known to have had.
// orphans is the previous Plan.Orphaned. An unknown original with such a name is a new slot, which lacks the changes of
// the copy.
func Compare(copies, originals []Slot, known, orphans []string) (p Plan) {
	usable := map[string]bool{}
	for _, c := range copies {
		i := slices.IndexFunc(originals, func(o Slot) bool { return o.Name == c.Name })
		isSame := i >= 0 && originals[i].Plugin == c.Plugin && originals[i].Database == c.Database
		switch {
		case i >= 0 && !c.Invalid && slices.Contains(orphans, c.Name) && !slices.Contains(known, c.Name):
			usable[c.Name] = true // the name is not free for a copy of the new slot
			p.Orphaned = append(p.Orphaned, c.Name)
		case isSame && !originals[i].Invalid && !c.Invalid:
			usable[c.Name] = true
			if c.Confirmed < originals[i].Confirmed {
				p.Advance = append(p.Advance, originals[i])
			}
		case isSame && !originals[i].Invalid, !isSame && slices.Contains(known, c.Name): // nothing is lost
			p.Drop = append(p.Drop, c.Name)
		case c.Invalid, i >= 0 && !isSame: // it is of no use, or another slot has taken its name
			p.Drop = append(p.Drop, c.Name)
			p.Lost = append(p.Lost, c.Name)
		default:
			p.Orphaned = append(p.Orphaned, c.Name)
		}
	}
	for _, o := range originals {
		if !o.Invalid && !usable[o.Name] {
			p.Missing = append(p.Missing, o)
		}
	}
	return p
}

// Names returns the names of slots.
func Names(all []Slot) (names []string) {
	for _, s := range all {
		names = append(names, s.Name)
	}
	return names
}

// Without returns the names that are not among others.
func Without(names, others []string) []string {
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(others, name) })
}
