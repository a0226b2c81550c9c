package postgres

import (
	"context"
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
)

// The password of the agents
//
// The password is in two places: password_file on each node, and the role in the database. A copy keeps using the
// password that works, and switches to the file's password as soon as the role has that password too. So an operator
// can change the two in any order, and nothing restarts. The agent changes the role's password only
// after a restore.

// passwordMatch caches whether a password matches a SCRAM verifier, because the comparison takes milliseconds.
type passwordMatch struct {
	password, verifier string
	matches            bool
}

func (m *passwordMatch) check(password, verifier string) bool {
	if m.password != password || m.verifier != verifier {
		*m = passwordMatch{password, verifier, matchesVerifier(password, verifier)}
	}
	return m.matches
}

// password returns the password with which the copy logs in to other nodes.
func (d *dialer) password() string {
	if p := d.rotatedPassword.Load(); p != nil {
		return *p
	}
	return d.account.password
}

// usePassword changes the password of the copy, and of its WAL receiver.
func (d *dialer) usePassword(password string) error {
	if password != d.password() {
		d.rotatedPassword.Store(&password)
		d.log.Info("using the new password", "file", d.cfg.PasswordFile)
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.primary == nil {
		return nil
	}
	return d.writePassfileLocked(*d.primary)
}

// checkRole returns why the other copies could not use this server as role cairn, or "". Roles are replicated, so the
// check works on a standby too.
func (i *inspector) checkRole(ctx context.Context, conn *pgx.Conn) (string, error) {
	role, err := queryOne[struct {
		Verifier                           string
		Login, Super, Expired, ExpiresSoon bool
	}](ctx, conn, `
		select coalesce(rolpassword, ''), rolcanlogin, rolsuper, coalesce(rolvaliduntil < now(), false),
		       coalesce(rolvaliduntil < now() + $2::interval, false)
		from pg_authid where rolname = $1`, agentRole, passwordExpiryWarning)
	if errors.Is(err, pgx.ErrNoRows) {
		return "role cairn does not exist: create it with LOGIN SUPERUSER and the password in password_file", nil
	} else if err != nil {
		return "", err
	}
	path := i.local.cfg.PasswordFile
	stored, err := readPassword(path)
	if err == nil && i.storedMatch.check(stored, role.Verifier) && stored != i.local.dialer.password() {
		err = i.local.dialer.usePassword(stored)
	}
	works := i.usedMatch.check(i.local.dialer.password(), role.Verifier)
	switch {
	case err != nil:
		i.local.warnings.setf(topicPassword, "the agent would not start again: password_file: %v", err)
	case works && stored != i.local.dialer.password():
		i.local.warnings.setf(topicPassword, "%s has a new password, but the agent still uses the previous one: "+
			"set it on the primary with ALTER ROLE cairn PASSWORD", path)
	case role.ExpiresSoon && !role.Expired:
		i.local.warnings.setf(topicPassword, "the password of role cairn expires within %d days: "+
			"ALTER ROLE cairn VALID UNTIL 'infinity'",
			passwordExpiryWarning/(24*time.Hour))
	default:
		i.local.warnings.clear(topicPassword)
	}
	switch {
	case !works:
		return fmt.Sprintf("role cairn does not have the password in %s, stored with scram-sha-256: "+
			"correct the file on all nodes, or the role", path), nil
	case role.Expired:
		return "the password of role cairn has expired: ALTER ROLE cairn VALID UNTIL 'infinity'", nil
	case !role.Login || !role.Super: // a superuser needs no REPLICATION, and has no connection limit
		return "role cairn has lost an attribute: ALTER ROLE cairn LOGIN SUPERUSER", nil
	}
	return "", i.local.state.update(func(s *state) { s.Restored = s.Restored && ctx.Err() != nil }) // a switch ends ctx first
}

// scramVerifier returns a password in the form in which PostgreSQL stores it (RFC 5803).
func scramVerifier(password string) (string, error) {
	const iterations = 4096 // PostgreSQL's default
	return saltedVerifier(password, []byte(rand.Text()), iterations)
}

// matchesVerifier reports whether a SCRAM verifier was derived from the password.
func matchesVerifier(password, verifier string) bool {
	var iterations int
	var rest string
	if _, err := fmt.Sscanf(verifier, "SCRAM-SHA-256$%d:%s", &iterations, &rest); err != nil {
		return false
	}
	encoded, _, _ := strings.Cut(rest, "$")
	salt, err := base64.StdEncoding.DecodeString(encoded)
	if err != nil {
		return false
	}
	own, err := saltedVerifier(password, salt, iterations)
	return err == nil && own == verifier
}

func saltedVerifier(password string, salt []byte, iterations int) (string, error) {
	salted, err := pbkdf2.Key(sha256.New, password, salt, iterations, sha256.Size)
	if err != nil {
		return "", err
	}
	key := func(name string) []byte {
		h := hmac.New(sha256.New, salted)
		h.Write([]byte(name))
		return h.Sum(nil)
	}
	stored, encode := sha256.Sum256(key("Client Key")), base64.StdEncoding.EncodeToString
	return fmt.Sprintf("SCRAM-SHA-256$%d:%s$%s:%s",
		iterations, encode(salt), encode(stored[:]), encode(key("Server Key"))), nil
}
