package backup

import "time"

const (
	// maxMessageBytes limits the part of a tool's output that an error repeats, because the error appears in statuses.
	maxMessageBytes = 600
	// outputWait is how long a tool's background processes may keep its output open after the tool has exited.
	outputWait = 3 * time.Second
)
