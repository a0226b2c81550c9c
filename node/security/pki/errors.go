package pki

import "errors"

// Reasons for which a handshake between nodes fails.
var (
	ErrToken = errors.New(
		"the join token is wrong, has expired, or was revoked: get a new one with cairn token create")
	ErrUnknownPeer = errors.New("the peer is not a known node of this cluster")
)
