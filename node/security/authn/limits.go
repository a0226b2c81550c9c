package authn

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// NodeLifetime is the default lifetime of a node's certificate. It is renewed after a third of that time, which
	// leaves 20 days to repair a cluster. A CA stays trusted for at least this long after a rotation, so that clients
	// that log in by password have time to install the new CA.
	NodeLifetime = 30 * 24 * time.Hour
	// UserLifetime is the default lifetime of a client certificate, which an operator must renew. maxUserLifetime is
	// half of the CA's lifetime.
	UserLifetime    = 365 * 24 * time.Hour
	maxUserLifetime = 10 * UserLifetime
	// TokenLifetime and TokenUses are the defaults of a join token: enough to add the second and third node by hand.
	TokenLifetime = time.Hour
	TokenUses     = 2
	// maxTokenUses limits a token's record to about 100 KB. maxTokens limits the valid tokens, because a handshake
	// message has a proof for each token, and must fit in maxMessageBytes.
	maxTokenUses = 1000
	maxTokens    = 64
	// maxRevoked limits the revoked certificates, so that the trust record, which every node reads, stays within about
	// 500 KB.
	maxRevoked = 10_000
	// maxAuthorities keeps a chain of cross-signed certificates within what TLS libraries accept: some stop at a depth
	// of 10.
	maxAuthorities = 8
	// maxFormerLinks limits the rotations that a node may miss, beyond those of the trusted CAs. Each link adds 500
	// bytes to a handshake between nodes, and crypto/x509 checks at most 100 signatures for a chain.
	maxFormerLinks = 32
	// keyHolderWait limits how long an urgent rotation waits for the nodes that hold the CA's key.
	keyHolderWait = 2 * time.Second
	// maxMessageBytes limits the messages of the handshake between nodes, which are read before the peer is known.
	maxMessageBytes = 16 << 10

	// expiryNotice is how long before its end a certificate is reported, unless something renews it.
	expiryNotice = 30 * 24 * time.Hour
	// clientMemory is how long a client's certificate counts as in use after its last connection. It covers daily jobs.
	clientMemory = 25 * time.Hour
	// maxClientCertificates limits the remembered certificates to about 1 MB, except for those of open connections.
	maxClientCertificates = 4096 // varies in [1, 4096]
	// maxExpiryWarnings limits a node's warnings, because the certificates of all clients may end on one day.
	maxExpiryWarnings = 10

	// handshakeTimeout limits a handshake, including the wait for a slot: several round trips with lost packets.
	handshakeTimeout = 5 * time.Second
	// maxHandshakes limits concurrent handshakes, and maxHostHandshakes those of one remote host. Each needs up to a
	// few hundred KB.
	maxHandshakes     = 256 // varies in [16, 256]
	maxHostHandshakes = 16  // varies in [4, 16]
	// maxConnections limits the connections of one certificate name, or of one host without a certificate: room for a
	// large fleet that shares a name.
	maxConnections = 8192
	// One certificate name, or one host without a certificate, may also use at most 1/accountDivisor of the process's
	// limit of open files. All clients without a certificate together may use 1/anonymousDivisor. Package openfiles
	// defines the other shares.
	accountDivisor   = 8
	anonymousDivisor = 4
	// logRepeatInterval is how often the same refusal of the same host is logged, and maxDistinctLogs limits the
	// different refusals that are logged in that time.
	logRepeatInterval = 10 * time.Minute
	maxDistinctLogs   = 100

	// recheckInterval is how often open connections are checked for expired certificates, and the operator's files for
	// changes.
	recheckInterval = time.Second
	// recordWait is how long a connected node may lack a record in `sys`. Only the founder of a cluster legitimately
	// has no record, until it has announced itself.
	recordWait = time.Minute
	// syncInterval is how often a node reads the records, in case it has missed a call of Sync. After a failure it
	// retries with a backoff that starts at syncRetry.
	syncInterval = 5 * time.Second // varies in [time.Second, 5 * time.Second]
	syncRetry    = 50 * time.Millisecond
	// syncFanout limits the concurrent calls of Sync.
	syncFanout = 32
	// updateTries limits the attempts of a compare-and-swap, which conflicts only with other changes of the same
	// record.
	updateTries = 32
	// sweepBatch limits the records that one transaction deletes, well below the limit of its operations.
	sweepBatch = 64 // varies in [1, 64]
	// sweepInterval is how often the records of expired client certificates are deleted. That reads all of them.
	sweepInterval = time.Hour // varies in [time.Second, time.Hour]
)
