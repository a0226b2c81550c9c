//go:build servers

package postgres_test

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/internal/rig"
)

// This file connects the table t to the laws of package rig. A row is its text, so equal rows count as one.

const recorderKey = "recorder"

var (
	insertsRow      = regexp.MustCompile(`insert into t values \('([^']*)'\)`)
	removesRows     = regexp.MustCompile(`^(delete from|update|truncate|drop table) t\b`)
	discardsRows    = regexp.MustCompile(`^(rollback|prepare transaction)`)
	waivesGuarantee = regexp.MustCompile(`^set synchronous_commit = (local|off)`)
)

// recorder finds the acknowledged rows in the statements of one session.
type recorder struct {
	cluster     *rig.Cluster
	uncommitted []string
	hasWaived   bool // the session does not wait for standbys, so a failover may discard its commits
}

func (r *recorder) onStatement(sql string, err error, inTransaction bool) {
	r.hasWaived = r.hasWaived || waivesGuarantee.MatchString(sql)
	if removesRows.MatchString(sql) {
		r.cluster.MayLoseAll()
	}
	if err != nil || r.hasWaived || discardsRows.MatchString(sql) {
		r.uncommitted = nil
		return
	}
	for _, match := range insertsRow.FindAllStringSubmatch(sql, -1) {
		r.uncommitted = append(r.uncommitted, match[1])
	}
	if !inTransaction {
		r.cluster.Acknowledged(r.uncommitted...)
		r.uncommitted = nil
	}
}

// tableT implements rig.Database.
type tableT struct{ cluster *cluster }

func (t tableT) Read(ctx context.Context, base *rig.Machine, _ []string) (rows []string, isPrimary bool, _ error) {
	i := slices.IndexFunc(t.cluster.machines, func(m *machine) bool { return m.Machine == base })
	if i < 0 {
		return nil, false, errors.New("the test has given up the machine")
	}
	conn, err := pgx.Connect(ctx, t.cluster.machines[i].conninfo(0))
	if err != nil {
		return nil, false, err
	}
	defer conn.Close(ctx)
	if err := conn.QueryRow(ctx, "select not pg_is_in_recovery()").Scan(&isPrimary); err != nil || !isPrimary {
		return nil, false, err
	}
	const undefinedTable = "42P01"
	err = conn.QueryRow(ctx, "select array(select v from t where v is not null)").Scan(&rows)
	if session.HasCode(err, undefinedTable) {
		return nil, true, nil
	}
	return rows, true, err
}

// Search looks for tuples with one short text. Their bytes are the same in a table and in the WAL, which a server could
// not even replay if only its last part was kept.
func (tableT) Search(file string, rows []string) (found []string) {
	data, _ := os.ReadFile(file) // a server may have removed it
	if walSegment.MatchString(filepath.Base(file)) {
		data = withoutPageHeaders(data)
	}
	const headerBytes = 24 // t_hoff of a tuple without nulls; a byte of padding follows it
	for _, row := range rows {
		tuple := append([]byte{headerBytes, 0, byte(len(row)+1)<<1 | 1}, row...)
		if bytes.Contains(data, tuple) {
			found = append(found, row)
		}
	}
	return found
}

var walSegment = regexp.MustCompile(`^[0-9A-F]{24}`)

// withoutPageHeaders joins the records that cross the pages of a WAL segment.
func withoutPageHeaders(segment []byte) (records []byte) {
	const pageBytes, headerBytes = 8192, 24
	for page := range slices.Chunk(segment, pageBytes) {
		records = append(records, page[min(headerBytes, len(page)):]...)
	}
	return records
}
