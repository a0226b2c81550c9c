package platform

import (
	"time"
)

// These divisors share out the process's limit of open files: a value of 4 means a quarter of the limit. They leave an
// eighth of the limit for connections to other nodes and for all remaining files.
const (
	// ClientsShare is the divisor for the connections that clients use.
	ClientsShare = 2
	// SpareShare is the divisor for further connections, so that a node or a health check can connect when clients have
	// used up their share.
	SpareShare = 8
	// StoreShare is the divisor for the tables that the store keeps open.
	StoreShare = 4
	// auxiliaryDivisor is for each LimitListener. It gets one such share for kept connections, and one for spare
	// connections (see FileTable).
	auxiliaryDivisor = 32
)

const (
	// auxiliaryMax caps the number of connections in a LimitListener's share, because only a few probes and tools
	// connect to it.
	auxiliaryMax = 1024
	// warnInterval keeps a flood of connections from flooding the log.
	warnInterval = time.Minute
)
