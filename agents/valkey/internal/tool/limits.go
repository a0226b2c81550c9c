package tool

import "time"

// Limits and sizes, each with its reason.
const (
	// stallTimeout lets rclone give up on a silent connection, and try another one.
	stallTimeout = 5 * time.Minute
	// progressBytes is more than an idle program or a series of failed requests moves within stallTimeout.
	progressBytes = 1 << 20
	// maxQuotedBytes keeps an error within a few lines of cairn status.
	maxQuotedBytes = 600
)
