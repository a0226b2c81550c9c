package preflight

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// firstUserOID is the lowest ID of an object that initdb has not created.
	firstUserOID = 16384
	// bucketTimeout limits the check of a repository. pgBackRest would retry a wrong address for minutes.
	bucketTimeout = 30 * time.Second
	// secretsTimeout is far longer than a new member needs to pass the secrets to its agent. secretsInterval is short,
	// because an operator waits.
	secretsTimeout  = time.Minute
	secretsInterval = 100 * time.Millisecond
)
