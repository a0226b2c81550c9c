package pki

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"strings"
)

// Token lets a node join a cluster. Its text is cairn1.ID.SECRET, both in hexadecimal. The id may be shown; the secret
// is never sent.
type Token struct {
	ID     string
	Secret []byte
}

// Side is an end of a connection. Each end makes a different proof, so that a peer cannot simply send back the proof
// that it received.
type Side string

// Sides of a connection.
const (
	Dialer   Side = "dialer"
	Acceptor Side = "acceptor"
)

const tokenPrefix = "cairn1."

// NewToken returns a random token.
func NewToken() Token {
	b := make([]byte, tokenIDBytes+tokenSecretBytes)
	rand.Read(b)
	return Token{hex.EncodeToString(b[:tokenIDBytes]), b[tokenIDBytes:]}
}

// ParseToken parses the result of Token.Text, ignoring white space around it. Its error does not repeat the text.
func ParseToken(text string) (Token, error) {
	rest, ok := strings.CutPrefix(strings.TrimSpace(text), tokenPrefix)
	idText, secretText, _ := strings.Cut(rest, ".")
	id, errID := hex.DecodeString(idText)
	secret, errSecret := hex.DecodeString(secretText)
	if !ok || errID != nil || errSecret != nil || len(id) != tokenIDBytes || len(secret) != tokenSecretBytes {
		return Token{}, errors.New("malformed join token: copy all of the output of cairn token create")
	}
	return Token{hex.EncodeToString(id), secret}, nil
}

// Text returns the token with its secret.
func (t Token) Text() string { return tokenPrefix + t.ID + "." + hex.EncodeToString(t.Secret) }

// String returns the id, so that a token that is logged by mistake stays secret.
func (t Token) String() string { return t.ID }

// Prove returns a proof that one side of a TLS session knows the secret. session is keying material exported from that
// session: it differs in every other session, so the proof can be neither relayed nor replayed.
func (t Token) Prove(side Side, session []byte) []byte {
	mac := hmac.New(sha256.New, t.Secret)
	mac.Write([]byte(side))
	mac.Write(session)
	return mac.Sum(nil)
}

// Verify reports whether proof is the result of Prove.
func (t Token) Verify(side Side, session, proof []byte) bool {
	return hmac.Equal(proof, t.Prove(side, session))
}
