package session

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard"
)

// The role of the agents
//
// Without the role, no standby can connect. An administrator could not easily repair it then, because the commit of the
// repair would wait for those standbys. So the primary's agent repairs the role: its commits wait for no standby.

// AgentRole is the state of server.AgentRole in a database.
type AgentRole struct {
	Exists bool
	// IsIntact is set if the role can log in, is a superuser, and does not expire. A superuser needs no REPLICATION,
	// and has no connection limit.
	IsIntact bool
	Verifier string // of the password; may be empty
}

// QueryAgentRole reads the role of the agents. Roles are replicated, so it also works on a standby.
func QueryAgentRole(ctx context.Context, conn *pgx.Conn) (AgentRole, error) {
	role, err := QueryOne[AgentRole](ctx, conn, `
		select true, rolcanlogin and rolsuper and coalesce(rolvaliduntil = 'infinity', true), coalesce(rolpassword, '')
		from pg_authid where rolname = $1`, server.AgentRole)
	if errors.Is(err, pgx.ErrNoRows) {
		return AgentRole{}, nil
	}
	return role, err
}

// EnsureAgentRole creates the role of the agents, or restores its attributes. It gives the role the agents' password if
// it has none. It keeps an existing password, so that one node with a wrong file does not lock out the others, unless
// that password comes from a backup.
func (d *Dialer) EnsureAgentRole(ctx context.Context, conn *pgx.Conn, restored bool) error {
	role, err := QueryAgentRole(ctx, conn)
	setsPassword := restored || role.Verifier == "" && d.Password() != ""
	if err != nil || role.IsIntact && !setsPassword {
		return err
	}
	verb := "create"
	if role.Exists {
		verb = "alter"
	}
	statement := fmt.Sprintf("%s role %s login superuser replication valid until 'infinity'", verb, server.AgentRole)
	if setsPassword {
		password, err := d.passwordLiteral()
		if err != nil {
			return err
		}
		statement += " password " + password
	}
	_, err = conn.Exec(ctx, statement)
	return err
}

// RepairAgentRole undoes an administrator's changes of the role, apart from a new password.
func (d *Dialer) RepairAgentRole(ctx context.Context, conn *pgx.Conn) error {
	role, err := QueryAgentRole(ctx, conn)
	if HasCode(err, LockNotAvailable) { // as during VACUUM FULL; the caller checks again
		return nil
	} else if err != nil || role.IsIntact {
		return err
	}
	d.Log.Warn("repairing the role of the agents, because the standbys need it", "role", server.AgentRole,
		"dropped", !role.Exists)
	return d.EnsureAgentRole(ctx, conn, false /* restored */)
}

// passwordLiteral returns the agents' password for SQL. It is a verifier, which keeps the password out of the log.
func (d *Dialer) passwordLiteral() (string, error) {
	if d.Password() == "" {
		return "null", nil
	}
	verifier, err := SCRAMVerifier(d.Password())
	return "'" + verifier + "'", err
}

// CheckPassword returns an error unless the agents' role on the local server has this agent's password. If the server
// does not answer, the error is shard.ErrBusy.
func (d *Dialer) CheckPassword(ctx context.Context) error {
	conn, err := d.Connect(ctx)
	var role AgentRole
	if err == nil {
		role, err = QueryAgentRole(ctx, conn)
	}
	if err := CloseIfOpen(conn, err); err != nil {
		return fmt.Errorf("%w: %w", shard.ErrBusy, err)
	}
	if !MatchesVerifier(d.Password(), role.Verifier) {
		return fmt.Errorf("the role %s lacks the password in %s: set it on the primary first",
			server.AgentRole, d.Cfg.PasswordFile)
	}
	return nil
}
