package checks

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
)

// passwordMatch caches whether a password matches a SCRAM verifier, because the comparison takes milliseconds.
type passwordMatch struct {
	password, verifier string
	matches            bool
}

func (m *passwordMatch) check(password, verifier string) bool {
	if m.password != password || m.verifier != verifier {
		*m = passwordMatch{password, verifier, session.MatchesVerifier(password, verifier)}
	}
	return m.matches
}

// checkRole returns why the other copies could not use this server as role cairn, or "". Roles are replicated, so the
// check works on a standby too.
func (i *inspector) checkRole(ctx context.Context, conn *pgx.Conn) (string, error) {
	role, err := session.QueryOne[struct {
		Verifier                           string
		Login, Super, Expired, ExpiresSoon bool
	}](ctx, conn, `
		select coalesce(rolpassword, ''), rolcanlogin, rolsuper, coalesce(rolvaliduntil < now(), false),
		       coalesce(rolvaliduntil < now() + $2::interval, false)
		from pg_authid where rolname = $1`, server.AgentRole, passwordExpiryWarning)
	if errors.Is(err, pgx.ErrNoRows) {
		return "role cairn does not exist: create it with LOGIN SUPERUSER and the password in password_file", nil
	} else if err != nil {
		return "", err
	}
	works := i.checkPassword(role.Verifier, role.ExpiresSoon && !role.Expired)
	needsPassword := i.local.Settings().TLS() != conf.TLSOn
	switch {
	case !works && needsPassword:
		return fmt.Sprintf("role cairn does not have the password in %s, stored with scram-sha-256: "+
			"correct the file on all nodes, or the role", i.local.Config().PasswordFile), nil
	case role.Expired && needsPassword:
		return "the password of role cairn has expired: ALTER ROLE cairn VALID UNTIL 'infinity'", nil
	case !role.Login || !role.Super: // a superuser needs no REPLICATION, and has no connection limit
		return "role cairn has lost an attribute: ALTER ROLE cairn LOGIN SUPERUSER", nil
	}
	lineage := i.local.State().Lineage
	if ctx.Err() != nil { // a switch ends ctx before it changes the lineage
		return "", nil
	}
	return "", i.local.Record(durable.PasswordVerified{Lineage: lineage})
}

// checkPassword reports whether the agent's password matches that of its role. It switches to a new password in the
// file if that one matches, and updates the warning.
func (i *inspector) checkPassword(verifier string, expiresSoon bool) (works bool) {
	path := i.local.Config().PasswordFile
	if path == "" {
		return false
	}
	stored, err := conf.ReadPassword(path)
	if err == nil && i.storedMatch.check(stored, verifier) && stored != i.local.Dialer().Password() {
		err = i.local.Dialer().UsePassword(stored)
	}
	works = i.usedMatch.check(i.local.Dialer().Password(), verifier)
	switch {
	case err != nil:
		i.local.Warnings().Setf(local.TopicPassword, "the agent would not start again: password_file: %v", err)
	case works && stored != i.local.Dialer().Password():
		i.local.Warnings().Setf(local.TopicPassword,
			"%s has a new password, but the agent still uses the previous one: "+
				"set it on the primary with ALTER ROLE cairn PASSWORD", path)
	case expiresSoon:
		i.local.Warnings().Setf(local.TopicPassword, "the password of role cairn expires within %d days: "+
			"ALTER ROLE cairn VALID UNTIL 'infinity'",
			passwordExpiryWarning/(24*time.Hour))
	default:
		i.local.Warnings().Clear(local.TopicPassword)
	}
	return works
}
