package vault

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// syncInterval is how often a node reads the records of a group, in case it has missed a call of SyncVault. After a
	// failure it retries with a backoff that starts at syncRetry.
	syncInterval = 5 * time.Second
	syncRetry    = 50 * time.Millisecond
	// syncReadTimeout leaves most of a sync's time for the certificate, which must be renewed even if `sys` is silent.
	syncReadTimeout = 3 * time.Second
	// syncFanout limits the concurrent calls of SyncVault.
	syncFanout = 32
	// updateTries limits the attempts of a compare-and-swap. Each reader of a record may cause one conflict.
	updateTries = 32
	// MaxSecretBytes is enough for a private key in PEM. With maxSecrets, it limits what each sync reads.
	MaxSecretBytes = 8 << 10
	maxSecrets     = 128
	// maxAuthorities keeps a chain of cross-signed certificates within what TLS libraries accept: some stop at a depth
	// of 10.
	maxAuthorities = 8
)
