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
	// tokenIDBytes makes a collision among a cluster's open tokens improbable. tokenSecretBytes rules out guessing the
	// secret from a proof, which a node sends to any address of --join.
	tokenIDBytes     = 4
	tokenSecretBytes = 32
)
