package replace

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/pages"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
)

// The result of a restore
//
// A replay that reaches its target has read only the pages that the WAL changes, and it may have stopped in the middle
// of a statement that cannot be rolled back. So each copy examines its staged data before that replaces anything. What
// it could not examine becomes a note for the operator.

// objectNotInPrerequisiteState is the SQLSTATE of a login to a database whose drop has started.
const objectNotInPrerequisiteState = "55000"

// sqlHalfDropped lists the objects that are in the catalogs, but whose drop has started.
const sqlHalfDropped = `
	select array(select 'database ' || quote_ident(datname) from pg_database where datconnlimit = -2
	             union all
	             select 'tablespace ' || quote_ident(spcname) from pg_tablespace
	             where spcname not in ('pg_default', 'pg_global')
	                   and pg_stat_file('pg_tblspc/' || oid || '/' || ` + server.SQLVersionDir + `, true) is null)`

// verifyPages returns an error if the staged data has damaged pages, or pages.ErrNoChecksums.
func (r *restore) verifyPages(ctx context.Context) error {
	r.step.report("verifying the restored data", 0, 0)
	checker, err := pages.NewChecker(ctx, r.staged)
	if err != nil {
		return err
	}
	damage, err := checker.CheckAll(ctx)
	if err != nil || len(damage) == 0 {
		return err
	}
	return r.refuseUnlessAllowed(fmt.Errorf("the data from backup %s is damaged (%s)", r.plan.Backup, damage),
		"name an older backup with --option "+backupOption+"=NAME")
}

// checkResult examines the staged data after the replay.
func (r *restore) checkResult(ctx context.Context) error {
	if err := r.verifyPages(ctx); errors.Is(err, pages.ErrNoChecksums) {
		r.notes = append(r.notes, "The restored pages were not verified, because "+err.Error()+".")
	} else if err != nil {
		return err
	}
	// This starts the staged data as the switch will: as a standby without the archive.
	return r.runAsStandby(ctx, func() error {
		if err := r.checkCatalogs(ctx); err != nil {
			return err
		}
		return r.staged.Stop(ctx)
	})
}

// checkCatalogs fails if the staged server refuses the agent's user, or if the target is in the middle of a drop. A
// login without an answer is no failure, because the promotion will release all locks.
func (r *restore) checkCatalogs(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, server.InspectTimeout)
	defer cancel()
	var halfDropped []string
	conn, err := r.logIn(ctx, "postgres")
	if err == nil {
		halfDropped, err = queryHalfDropped(ctx, conn)
	}
	switch {
	case conn == nil && session.HasCode(err, session.InvalidAuthorization, session.NoPermission):
		return fmt.Errorf("the restored database has no superuser %s that may log in (%w): "+
			"set user in the agent's file as on the original machines", r.local.Machine().Account.Superuser, err)
	case conn == nil && session.HasCode(err, objectNotInPrerequisiteState):
		halfDropped = []string{"database postgres"}
	case err != nil:
		r.notes = append(r.notes, "The restored catalogs were not checked, because the server has answered no query "+
			"before its promotion.")
	}
	if len(halfDropped) == 0 || r.target.isLatest() { // there is no better target, and the present data is the same
		return nil
	}
	cause := fmt.Errorf("%s would be unusable, because its drop had started at the target",
		strings.Join(halfDropped, " and "))
	return r.refuseUnlessAllowed(cause, "choose an earlier target")
}

func queryHalfDropped(ctx context.Context, conn *pgx.Conn) (objects []string, _ error) {
	defer conn.Close(ctx)
	err := conn.QueryRow(ctx, sqlHalfDropped).Scan(&objects)
	return objects, err
}

// refuseUnlessAllowed returns the error for a defect of the result, or makes it a note if the operator accepts damage.
func (r *restore) refuseUnlessAllowed(defect error, advice string) error {
	if r.target.allowDamage {
		r.notes = append(r.notes, "Warning: "+defect.Error()+".")
		return nil
	}
	return advisedError{defect, advice + ", or accept that with --option " + allowDamageOption + "=true"}
}
