package authz

import "time"

// Users and their records.
const (
	// maxRealmBytes limits a realm (a keyspace's users and roles), so that it fits in one write. It is enough for about
	// 8,000 users with passwords.
	maxRealmBytes = 1 << 20
	// maxUserGrants limits the grants of a realm, counted once for each user that has their role. Every node keeps all
	// of them in memory, which takes up to 30 MB.
	maxUserGrants = 250_000
	// maxNameBytes limits the names of users and roles, which appear in tokens and events.
	maxNameBytes = 256
	// refreshInterval is how soon a node notices a change that was made while the node was unreachable. Each check is
	// one read of `sys`.
	refreshInterval = 2 * time.Second
	// drainTimeout limits how long a change waits for the requests that were admitted before it. Only requests that
	// wait for a quorum or read a great deal take longer.
	drainTimeout = 2 * time.Second
	// enforceTimeout limits one attempt to make another node enforce a change. That node needs up to drainTimeout, plus
	// one read of `sys`. enforcePause separates the attempts.
	enforceTimeout = drainTimeout + time.Second
	enforcePause   = 100 * time.Millisecond
	// rolesWait is how long a call of Cairn's own API waits for the first read of `sys`. After that time, the roles in
	// StoreConfig.RolesFile apply, so that an operator can inspect and recover a cluster without a quorum.
	rolesWait = 500 * time.Millisecond
)

// Passwords and tokens.
const (
	// TokenLifetime is how long a token lasts after its last use. It is etcd's default.
	TokenLifetime = 5 * time.Minute
	// shareInterval is how often a node saves the tokens that were used on it, and reads those of the others. Each
	// save is a write to `sys`. An extension thus reaches the other nodes within two intervals, which is well below
	// TokenLifetime.
	shareInterval = 30 * time.Second // varies in [5 * time.Second, 30 * time.Second]
	// maxExtendedTokens limits the tokens that a node extends, so that its record fits in one write. A user gets at
	// most one new token per second.
	maxExtendedTokens = 50_000
	// tokenSkew is how far the clock of the node that issues a token may be ahead. A token that expires more than
	// TokenLifetime plus tokenSkew from now is rejected as forged.
	tokenSkew = time.Hour
	// The parameters of argon2id are OWASP's: about 30 ms on one core. They are part of the stored format.
	argonKiB    = 19 << 10
	argonPasses = 2
	// maxWaitingLogins limits the logins that wait for their hash, and maxWaitingLoginsPerHost those of one address, so
	// that a single address cannot fill the queue.
	maxWaitingLogins        = 32
	maxWaitingLoginsPerHost = 8
	// failurePause is the pause after a wrong password, in multiples of the time of its hash. A flood of wrong
	// passwords then takes only a quarter of one core.
	failurePause = 3
	// An address may try guessBurst wrong passwords for a name, and then one per guessInterval.
	guessBurst    = 10
	guessInterval = time.Second
	// guessBuckets is the number of rate limiters for guesses per address. User names are hashed onto them, so that
	// made-up names use no memory.
	guessBuckets = 64
	// rememberedHosts and rememberedPasswords limit what logins keep in memory: 6 MiB and 1 MiB.
	rememberedHosts     = 1 << 12 // varies in [1, 1 << 12]
	rememberedPasswords = 1 << 14 // varies in [4, 1 << 14]
)

// Requests.
const (
	// DefaultStreams and DefaultWatches apply to each user on each node. A watch stream takes about 20 KiB, a watch
	// about 200 bytes.
	DefaultStreams = 50_000
	DefaultWatches = 1_000_000
	// A watch counts as 1 + (len(key)+len(rangeEnd))/watchKeyBytes watches, so that the limit of watches also bounds
	// their memory.
	watchKeyBytes = 256
	// maxPublicCalls limits the open calls of public methods from one host. It leaves room for health probes, and for
	// clients that log in at the same time.
	maxPublicCalls = 128
	// maxKnownLogins replaces maxPublicCalls for logins with a certificate or a token. When a token expires, all
	// requests of a client log in again at once.
	maxKnownLogins = 8192
	// PublicRequestBytes limits a request of a public method after decompression. Such a request holds at most a name
	// and a password.
	PublicRequestBytes = 16 << 10
	// rateBurst is the size of a burst: a caller may use at once what its rate permits in this time.
	rateBurst = time.Second
	// leaseCheckTTL is how long a user may renew a lease, or attach keys to it, before its keys are checked again: a
	// lease may have thousands. rememberedLeases limits the cached results of that check, about 100 bytes each.
	leaseCheckTTL    = 10 * time.Second // varies in [time.Millisecond, 10 * time.Second]
	rememberedLeases = 1 << 17          // varies in [1, 1 << 17]
)

// Audit.
const (
	// repeatInterval is how often the same refusal of the same caller is recorded. rememberedRefusals limits the
	// distinct refusals and callers that a node tracks.
	repeatInterval     = time.Minute
	rememberedRefusals = 1 << 12 // varies in [1, 1 << 12]
	// After auditBurst records, refusals and the events of calls are limited to one per auditInterval. A flood then
	// needs hours to push the other events out of the node's history.
	auditBurst    = 1_000
	auditInterval = time.Second
	// After callerBurst refusals of one caller at one host, only one more is recorded per callerInterval. So a single
	// caller cannot crowd the refusals of other callers out of the log.
	callerBurst    = 100
	callerInterval = 10 * auditInterval
	// maxAuditValue and maxAuditItems limit each field of a request in a record: the characters of a string, and the
	// items of a list.
	maxAuditValue = 128
	maxAuditItems = 16
)
