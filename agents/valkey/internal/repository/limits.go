package repository

// Limits and sizes, each with its reason.
const (
	// defaultKeep is four weeks of the daily backups that cairn setup schedules, as for PostgreSQL.
	defaultKeep = 28
	// maxKeep limits the manifests that each listing reads, one request each, within the two minutes that Cairn allows.
	maxKeep = 500
	// collapseFactor is by how much the number of keys must fall before that counts as a possible loss of the data.
	collapseFactor = 10
	// idleTimeout is how long rclone waits for a silent connection. It can then try again before package tool ends it.
	idleTimeout = "1m"
)
