package pools

import "time"

// measureTimeout is how long Meter.Read waits. A disk that works answers within microseconds, and Cairn asks once a
// second.
const measureTimeout = 100 * time.Millisecond
