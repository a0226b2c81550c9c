package openfiles

import (
	"time"
)

// The limit of open files is divided by these numbers. An eighth is left for other nodes and the remaining files.
const (
	// ClientsShare is for the connections that clients use.
	ClientsShare = 2
	// SpareShare is for further connections, so that a node or a health check can connect when clients have used up
	// their share.
	SpareShare = 8
	// StoreShare is for the tables that the store keeps open.
	StoreShare = 4
	// auxiliaryShare is for each half of a Listener: its used connections, and its spare ones.
	auxiliaryShare = 32
)

const (
	// auxiliaryMax limits each half of a Listener, whose callers are a few probes and tools.
	auxiliaryMax = 1024
	// warnInterval keeps a flood of connections from flooding the log.
	warnInterval = time.Minute
)
