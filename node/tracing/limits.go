package tracing

import "time"

// flushTimeout limits the export of the last spans, so that an unreachable collector hardly delays a restart.
const flushTimeout = time.Second
