package agentwire

import (
	"sync/atomic"
	"time"
)

// PreparationGrace is how much longer a node or an agent delays its stop for a hand-over that its database prepares.
// With the usual limits, the stop then still ends within a minute, before a service manager kills the process.
const PreparationGrace = 40 * time.Second

// Preparation tells a process that is stopping whether its late hand-overs deserve PreparationGrace. A database may
// have to write its buffer pool first, and a stop without a hand-over is a failover, which can lose asynchronous
// writes. The zero value is ready for use. It is safe for concurrent use.
type Preparation struct {
	hasStarted, hasFailed atomic.Bool
}

// Reset forgets the earlier hand-overs. Call it when the stop begins.
func (p *Preparation) Reset() {
	p.hasStarted.Store(false)
	p.hasFailed.Store(false)
}

// OnStart records that the database has been asked to prepare a hand-over.
func (p *Preparation) OnStart() { p.hasStarted.Store(true) }

// OnResult records the result of a step of a hand-over.
func (p *Preparation) OnResult(err error) {
	if err != nil {
		p.hasFailed.Store(true)
	}
}

// DeservesGrace reports whether a preparation has started, and no step has failed.
func (p *Preparation) DeservesGrace() bool { return p.hasStarted.Load() && !p.hasFailed.Load() }
