package session

import (
	"crypto/hmac"
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"strings"
)

// The password of the agents
//
// The password is in two places: password_file on each node, and the role in the database. A copy keeps using the
// password that works, and switches to the file's password as soon as the role has that password too. So an operator
// can change the two in any order, and nothing restarts. The agent changes the role's password only
// after a restore.

// Password returns the password with which the copy logs in to other nodes.
func (d *Dialer) Password() string {
	if p := d.rotatedPassword.Load(); p != nil {
		return *p
	}
	return d.Account.Password
}

// UsePassword changes the password of the copy, and of its WAL receiver.
func (d *Dialer) UsePassword(password string) error {
	if password != d.Password() {
		d.rotatedPassword.Store(&password)
		d.Log.Info("using the new password", "file", d.Cfg.PasswordFile)
	}
	return d.RefreshReceiver()
}

// SCRAMVerifier returns a password in the form in which PostgreSQL stores it (RFC 5803).
func SCRAMVerifier(password string) (string, error) {
	const iterations = 4096 // PostgreSQL's default
	return saltedVerifier(password, []byte(rand.Text()), iterations)
}

// MatchesVerifier reports whether a SCRAM verifier was derived from the password.
func MatchesVerifier(password, verifier string) bool {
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
