package pki

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// AuthorityLifetime outlasts most clusters. Rotation does not depend on it.
	AuthorityLifetime = 20 * 365 * 24 * time.Hour
	// backdate makes a new certificate valid on machines whose clocks are behind.
	backdate = time.Hour
	// maxUserBytes is the limit of X.509 for a common name.
	maxUserBytes = 64
	// tokenIDBytes makes a collision among a cluster's valid join tokens improbable. tokenSecretBytes rules out a
	// brute-force search for the secret. That matters because a joining node sends an HMAC under the secret to every
	// address listed in --join, before it has verified the peer.
	tokenIDBytes     = 4
	tokenSecretBytes = 32
)
