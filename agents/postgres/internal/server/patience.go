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

// awaitShutdown returns when the postmaster has exited, or its last checkpoint has not advanced during the given time.
func (s Server) awaitShutdown(ctx context.Context, patience time.Duration) {
	for before := (Process{}); ctx.Err() == nil; {
		s.AwaitExit(ctx, patience)
		now := s.FinalCheckpointer()
		if now.PID == 0 || now.Work == before.Work {
			return
		}
		before = now
	}
}

// FinalCheckpointer returns the process that writes the dirty buffers during a shutdown, or the zero process.
func (s Server) FinalCheckpointer() Process { return s.findProcess(finalCheckpointTitle) }
