package checks

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
)

// setPassword is the advice that gives the role a password. Its commit must not wait for the standbys, which may be
// unable to log in until then.
const setPassword = "set it on the primary: " +
	`cairn-postgres psql -c 'set synchronous_commit = local' -c '\password cairn'`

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
	role, err := session.QueryAgentRole(ctx, conn)
	if err != nil {
		return "", err
	}
	works := i.checkPassword(role.Verifier)
	isBroken := !role.IsIntact && i.copy.Mode.Upstream == "" // a foreign primary's role is repaired by the promotion
	const broken = "role cairn is missing, has an expiry date, or lacks LOGIN or SUPERUSER: "
	switch {
	case isBroken && i.local.State().Paused:
		return broken + "the primary's agent repairs it after cairn shard resume " + i.local.Name(), nil
	case isBroken:
		return broken + "wait for the primary's agent to repair it", nil
	case !works && i.local.Settings().TLS() != conf.TLSOn:
		return fmt.Sprintf("role cairn does not have the password in %s, stored with scram-sha-256: "+
			"correct the file on all nodes, or %s", i.local.Config().PasswordFile, setPassword), nil
	}
	lineage := i.local.State().Lineage
	if ctx.Err() != nil { // a switch ends ctx before it changes the lineage
		return "", nil
	}
	return "", i.local.Record(durable.PasswordVerified{Lineage: lineage})
}

// checkPassword reports whether the agent's password matches that of its role. It switches to a new password in the
// file if that one matches, and updates the warning.
func (i *inspector) checkPassword(verifier string) (works bool) {
	path := i.local.Config().PasswordFile
	if path == "" {
		return false
	}
	stored, err := conf.ReadPassword(path)
	if err == nil && i.storedMatch.check(stored, verifier) && stored != i.local.Dialer().Password() {
		if err := i.local.Dialer().UsePassword(stored); err != nil {
			i.local.Log().Warn("cannot store the new password for the WAL receiver", "error", err)
		}
	}
	works = i.usedMatch.check(i.local.Dialer().Password(), verifier)
	switch {
	case err != nil:
		i.local.Warnings().Setf(local.TopicPassword, "the agent would not start again: password_file: %v: "+
			"put the password of role cairn into that file, and let the user %s read it",
			err, i.local.Machine().Account.Superuser)
	case works && stored != i.local.Dialer().Password():
		i.local.Warnings().Setf(local.TopicPassword, "%s has a new password, but the agent still uses the previous "+
			"one: write the new one to that file on all nodes, and then %s", path, setPassword)
	default:
		i.local.Warnings().Clear(local.TopicPassword)
	}
	return works
}
