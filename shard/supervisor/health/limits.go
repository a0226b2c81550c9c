package health

import "time"

// EventWarningTTL is how long the status shows a warning about a past event. Afterwards, only the log has the warning.
const EventWarningTTL = time.Hour
