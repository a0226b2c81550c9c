package valkey

import (
	"context"
	"fmt"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/shard/supervisor"
)

// A script that does not end
//
// Once a script or a function has run for busy-reply-threshold, the server answers almost every command with BUSY. It
// can end a script that has not written. After a write, only the exit of the server ends it. The replicas have none of
// that script's writes, because they receive them all together at its end.

// Interrupt implements supervisor.Interrupter.
func (d *driver) Interrupt(ctx context.Context) error {
	err := d.kill(ctx, "SCRIPT")
	if hasCode(err, "BUSY") {
		err = d.kill(ctx, "FUNCTION")
	}
	if hasCode(err, "UNKILLABLE") {
		return fmt.Errorf("%w: %w", supervisor.ErrUninterruptible, err)
	}
	return err
}

// kill sends the subcommand KILL. A replica whose link is down accepts that only through the module.
func (d *driver) kill(ctx context.Context, command string) error {
	_, err := d.doWhileBusy(ctx, command, "KILL")
	if hasCode(err, "MASTERDOWN") {
		_, err = d.doWhileBusy(ctx, "CAIRN.KILL", command)
	}
	return err
}

// explainBusy turns the answer BUSY into a supervisor.BusyError, and returns any other error as it is.
func (d *driver) explainBusy(ctx context.Context, err error) error {
	if !hasCode(err, "BUSY") {
		return err
	}
	turns, _ := redis.Int64(d.doWhileBusy(ctx, "CAIRN.TURNS")) // the module of version 0.4 lacks the command
	return supervisor.BusyError{Finished: turns}
}

// doWhileBusy sends a command without CAIRN.DO, which a busy server refuses.
func (d *driver) doWhileBusy(ctx context.Context, command string, args ...any) (any, error) {
	c := connectLocally(d.local.address, d.password)
	c.throughModule = false
	defer c.close()
	return c.do(ctx, command, args...)
}
