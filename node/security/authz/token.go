package authz

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
)

// A token is, in base64: the keyspace and the expiry in Unix seconds, eight bytes each; the user's name; and an
// HMAC-SHA256 of all that. The HMAC key is stored with the user's password. So every node accepts the token without
// remembering it, and a new password invalidates the token. A token outlives that expiry while it is used
// (extension.go).
const (
	tokenHeadBytes = 16
	maxTokenBytes  = tokenHeadBytes + maxNameBytes + sha256.Size
)

var tokenEncoding = base64.RawURLEncoding.Strict()

// newToken returns a token for a user with a password.
func newToken(u *user, now time.Time) string {
	body := binary.BigEndian.AppendUint64(nil, uint64(u.keyspace))
	body = binary.BigEndian.AppendUint64(body, uint64(now.Add(TokenLifetime).Unix()))
	body = append(body, u.Name...)
	return tokenEncoding.EncodeToString(append(body, mac(u.Password.TokenKey, body)...))
}

// useToken returns the user of a valid token, and extends the token. For an invalid token, it returns the error on
// which etcd's client logs in again.
func (g *Guard) useToken(r *rules, token string) (*user, error) {
	u, expiry := r.ownerOf(token)
	if u == nil || !g.extensions.extendIfValid(tokenID(token), expiry, g.now()) {
		return nil, rpctypes.ErrGRPCInvalidAuthToken
	}
	return u, nil
}

// tokenID returns a name for a token that does not reveal it.
func tokenID(token string) uint64 {
	sum := sha256.Sum256([]byte(token))
	return binary.BigEndian.Uint64(sum[:])
}

// unexpired reports whether an expiry in Unix seconds is in the future, but no further away than a correct clock would
// set it.
func unexpired(expiry int64, now time.Time) bool {
	return now.Unix() < expiry && expiry <= now.Add(TokenLifetime+tokenSkew).Unix()
}

// ownerOf returns the user whose key has signed a token, or nil, and the token's expiry in Unix seconds.
func (r *rules) ownerOf(token string) (u *user, expiry int64) {
	if len(token) > tokenEncoding.EncodedLen(maxTokenBytes) {
		return nil, 0
	}
	raw, err := tokenEncoding.DecodeString(token)
	// The lengths are compared because the decoder skips newlines, which would give one token many spellings.
	if err != nil || len(raw) < tokenHeadBytes+sha256.Size || len(token) != tokenEncoding.EncodedLen(len(raw)) {
		return nil, 0
	}
	body, sum := raw[:len(raw)-sha256.Size], raw[len(raw)-sha256.Size:]
	ks, expiry := base.KeyspaceID(binary.BigEndian.Uint64(body)), int64(binary.BigEndian.Uint64(body[8:]))
	u = r.user(ks, string(body[tokenHeadBytes:]))
	if u == nil || u.Password == nil || !hmac.Equal(sum, mac(u.Password.TokenKey, body)) {
		return nil, 0
	}
	return u, expiry
}

func mac(key, message []byte) []byte {
	h := hmac.New(sha256.New, key)
	h.Write(message)
	return h.Sum(nil)
}
