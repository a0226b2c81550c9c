package server

import (
	"context"
	"regexp"
	"time"
)

// Patience
//
// With much data, a shutdown, a restart or a clone can take longer than any fixed time-out. Giving up then costs far
// more than waiting: a server that was killed cannot be rewound, and a clone that was discarded starts over. So these
// waits depend on the progress of the server, or on the size of its data.

var finalCheckpointTitle = regexp.MustCompile(`^postgres: (.*: )?checkpointer performing shutdown `)

// awaitShutdown returns when the postmaster has exited, or its checkpointer has not advanced during the given time. The
// checkpointer may have to complete a regular checkpoint before it starts the last one.
func (s Server) awaitShutdown(ctx context.Context, patience time.Duration) {
	var work uint64
	var effort Effort
	for ctx.Err() == nil {
		s.AwaitExit(ctx, patience)
		p := s.findProcess(checkpointerTitle)
		now := ReadEffort(p.PID)
		isWriting := finalCheckpointTitle.MatchString(p.Title) || p.IsActive()
		if !isWriting || p.Work == work && now.StepsSince(effort) == 0 {
			return
		}
		work, effort = p.Work, now
	}
}

// FinalCheckpointer returns the process that writes the dirty buffers during a shutdown, or the zero process.
func (s Server) FinalCheckpointer() Process { return s.findProcess(finalCheckpointTitle) }
