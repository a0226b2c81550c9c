package slots

import (
	"context"
	"encoding/json"
	"os"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// recordFile is beside the slots, so a clone, a rewind and a restore discard it together with them.
const recordFile = "pg_replslot/cairn-slots.json"

// Record lists slots that the primary of a timeline has had. A standby records the slots that it has last seen there.
// A primary records the slots with which it was promoted, for the standbys that look only after one has been dropped.
type Record struct {
	Timeline shard.Epoch
	Names    []string
	IsOwn    bool     `json:",omitempty"` // the server itself was that primary
	Orphans  []string `json:",omitempty"` // Plan.Orphaned of the standby
}

// ReadRecord returns the record of a server. If that is missing or damaged, nothing is known, and no slot is dropped.
func ReadRecord(s server.Server) Record {
	text, _ := os.ReadFile(s.Path(recordFile))
	return parseRecord(text)
}

// Write replaces the record of a server durably, if it has changed.
func (r Record) Write(s server.Server) error {
	old := ReadRecord(s)
	hasSameSlots := slices.Equal(old.Names, r.Names) && slices.Equal(old.Orphans, r.Orphans)
	if hasSameSlots && (old.Timeline == r.Timeline && old.IsOwn == r.IsOwn || len(r.Names) == 0) {
		return nil
	}
	text, err := json.Marshal(r)
	if err == nil {
		_, err = disk.WriteFile(s.Path(recordFile), string(text)+"\n")
	}
	return err
}

// QueryKnown returns the slots that the primary of a timeline is known to have had, according to its own record and to
// that of the standby s.
func QueryKnown(ctx context.Context, primary *pgx.Conn, timeline shard.Epoch, s server.Server) ([]string, error) {
	var text []byte
	err := primary.QueryRow(ctx, "select pg_read_binary_file($1, 0, 1 << 20, true)", recordFile).Scan(&text)
	return knownOn(timeline, ReadRecord(s), parseRecord(text)), err
}

// Inherit records the slots of a server that has become the primary of a timeline. It returns those of the former
// primary that the server lacks.
func Inherit(s server.Server, timeline shard.Epoch) (lost []string, _ error) {
	own, err := OnDisk(s)
	if err != nil {
		return nil, err
	}
	if former := ReadRecord(s); !former.IsOwn {
		lost = Without(former.Names, own)
	}
	return lost, Record{Timeline: timeline, Names: own, IsOwn: true}.Write(s)
}

func parseRecord(text []byte) (r Record) {
	if json.Unmarshal(text, &r) != nil {
		return Record{}
	}
	return r
}

func knownOn(timeline shard.Epoch, records ...Record) (names []string) {
	for _, r := range records {
		if r.Timeline == timeline {
			names = append(names, r.Names...)
		}
	}
	return names
}
