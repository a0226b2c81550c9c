package checks

import (
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/server"
)

// Limits, sizes and intervals, each with its reason.
const (
	// expiryWarning is a day less than what is left of a certificate when the node renews it.
	expiryWarning = 19 * 24 * time.Hour
	// measureInterval is the interval at which the agent walks a data directory for its size.
	measureInterval = 10 * time.Second
	// loginProbeInterval is the shortest pause between two tests of working logins, which the server may log. A problem
	// is reported after minLoginFailures in a row, because a server that restarts refuses a login too.
	loginProbeInterval = 3 * time.Second
	minLoginFailures   = 3
	// maxProbePause is the pause between two tests of a server that gets no connections. They find a fault before the
	// first client does.
	maxProbePause = 30 * time.Second
	// maxOwnLogins is the number of sessions that a test of the logins opens on a healthy server.
	maxOwnLogins = 2
	// uncheckedAfter is how long the checks for a takeover may fail without a warning: longer than a restart.
	uncheckedAfter = 2 * server.InspectTimeout
	// peerProbeInterval is the interval at which a primary logs in to its standbys, which may log each login. A
	// fault counts after minPeerFailures in a row, because a standby may be restarting.
	peerProbeInterval = 10 * time.Second
	minPeerFailures   = 2
	// lookupInterval is how soon the agent notices that a member has a new address, or that DNS fails.
	lookupInterval = 10 * time.Second
	// checkTimeout lets Check answer within the 3 s that Cairn allows. briefCheckTimeout is its share for the
	// databases, of which there may be thousands, and for the primary, which may hang. Earlier results cover the rest.
	checkTimeout      = 2700 * time.Millisecond
	briefCheckTimeout = 1500 * time.Millisecond
	// databaseInterval is the pause between two checks of all databases, each of which costs two logins. It is
	// faultyDatabaseInterval while something is wrong. With many databases, the pause grows up to maxDatabasePause, so
	// that the checks take only 1/databaseShare of the time.
	databaseInterval       = 30 * time.Second
	faultyDatabaseInterval = 5 * time.Second
	maxDatabasePause       = 5 * time.Minute
	databaseShare          = 20
	// maxNamedProblems limits the problems of databases that a warning names, because it appears in statuses.
	maxNamedProblems = 3
	// statisticsDelay is how long the loadMeter may take to see a session that has ended.
	statisticsDelay = 3 * time.Second
	// stuckAfter is how long a standby may neither stream nor make progress before it counts as unfit. By then, the
	// agent has restarted it.
	stuckAfter = 30 * time.Second
	// measureShare limits the time that the agent spends on measuring a clone to 1/measureShare.
	measureShare = 10
	// maxPathBytes is the limit of Linux for a path.
	maxPathBytes = 4096
)
