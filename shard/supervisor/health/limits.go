package health

import "time"

// EventWarningTTL is how long the status shows a warning about a past event. Afterwards, only the log has the warning.
const EventWarningTTL = time.Hour

// inFlightTTL is how long the requests in flight of a server count after its last reading. It outlasts a query of the
// agent that times out. A server that has stopped is not read again, so its requests must expire.
const inFlightTTL = 5 * time.Second
