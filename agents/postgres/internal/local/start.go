package local

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// EnsureRunning starts the server as a standby, unless it is already running.
func (in *Instance) EnsureRunning(ctx context.Context) error {
	if in.server.Running() {
		return nil
	}
	previous := in.lastStart
	var exit error
	if !previous.IsZero() {
		exit = in.server.ExitError(server.StartFailure)
	}
	err := in.startStandby(ctx)
	in.Observe(func(o *Observation) {
		o.Streaming = false
		o.Outage.IsLeftStopped = errors.Is(err, ErrPaused)
		if cause := cmp.Or(err, exit); cause != nil && ctx.Err() == nil && !o.Outage.IsLeftStopped {
			o.Outage.onExit(cause, exit != nil && o.HealthyAt.After(previous) && in.lastStart != previous)
		}
	})
	return err
}

func (in *Instance) startStandby(ctx context.Context) error {
	if time.Since(in.lastStart) < startInterval {
		return tasks.AsRefusal(in.server.ExitError(server.StartFailure))
	}
	control, err := in.PrepareStart(ctx)
	if err != nil {
		return err
	}
	options, err := in.StandbyOptions(ctx, control)
	if err != nil {
		return err
	}
	return in.Start(ctx, options...)
}

// PrepareStart checks a stopped server, and returns its control data.
func (in *Instance) PrepareStart(ctx context.Context) (control map[string]string, err error) {
	if in.State().Paused && !in.killed {
		return nil, ErrPaused
	}
	if err := in.server.CheckVersion(); err != nil {
		return nil, err
	}
	if control, err = in.server.ControlData(ctx); err != nil {
		return nil, err
	}
	if err := in.server.Kill(ctx); err != nil {
		return nil, err
	}
	if err := in.checkVolumes(); err != nil {
		return nil, err
	}
	// The server can run without these steps, or else reports the reason itself.
	if err := disk.RevokeGroupAccess(in.server.Data); err != nil { // it may lie outside the agent's directory
		in.log.Warn("cannot make the data directory private", "error", err)
	}
	in.warnings.Clear(TopicWALDirectory)
	if err := in.placeWAL(); err != nil {
		in.warnings.Setf(TopicWALDirectory, "the WAL stays in the data directory: %v; "+
			"after you have corrected that, restart the agent", err)
	}
	if err := in.resize(); err != nil {
		in.log.Warn("cannot size the server", "error", err)
	}
	return control, errors.Join(in.CheckPort(), in.wal.LinkIncoming(), in.wal.TrimHistories(), in.Reconfigure())
}

// CheckPort returns a refusal unless the server's port is free.
func (in *Instance) CheckPort() error {
	l, err := in.machine.Account.Hosts.Listen(context.Background(), net.JoinHostPort(in.host, fmt.Sprint(in.port)))
	if _, unresolved := errors.AsType[*net.DNSError](err); unresolved {
		return tasks.Refuse("cannot resolve the host of listen: %w", err)
	} else if err != nil {
		return tasks.Refuse("%w: stop the process that uses the port", err)
	}
	return l.Close()
}

// StandbyOptions returns the options that raise conf.StandbyLimits to the primary's values. If an operator lowers one
// of these limits, a standby thus keeps the higher value until the primary has the lower value.
func (in *Instance) StandbyOptions(ctx context.Context, control map[string]string) (options []string, err error) {
	for _, limit := range conf.StandbyLimits {
		needed, _ := strconv.Atoi(control[limit.Control])
		if _, set := in.machine.Settings.Load().Parameters[limit.Name]; !set && needed <= limit.ByDefault {
			continue
		}
		out, err := in.server.Run(ctx, "postgres",
			append([]string{"-C", limit.Name, "-D", in.server.Data}, in.ConfigOption()...)...)
		if err != nil {
			return nil, tasks.AsRefusal(err)
		}
		if configured, _ := strconv.Atoi(strings.TrimSpace(out)); configured < needed {
			options = append(options, fmt.Sprintf("--%s=%d", limit.Name, needed))
		}
	}
	return options, nil
}

// ConfigOption returns the option that names the configuration file of an adopted server, or nil.
func (in *Instance) ConfigOption() []string {
	if file := in.State().ConfigFile; file != "" {
		return []string{"--config-file=" + file}
	}
	return nil
}

// Start starts the server. The caller has called PrepareStart.
func (in *Instance) Start(ctx context.Context, options ...string) error {
	assert.Debug(in.State().HasData(), "a server starts on files that the state calls unusable")
	if in.Parameters(Role{}, in.State())["listen_addresses"] == in.host {
		if addresses := in.machine.Account.Hosts.Substitute(ctx, in.host); addresses != nil {
			options = append(options, "--listen_addresses="+strings.Join(addresses, ","))
		}
	}
	in.log.Info("starting the server", "options", options)
	in.lastStart = time.Now()
	in.killed = false
	in.Observe(func(o *Observation) {
		o.Starts++
		o.Outage.onStart(in.lastStart)
	})
	if err := in.server.Start(ctx, append(in.ConfigOption(), options...)); err != nil {
		return tasks.AsRefusal(err)
	}
	return nil
}

// StartedAt returns when the agent has last started the server, or the zero time if it has stopped it on purpose since.
func (in *Instance) StartedAt() time.Time { return in.lastStart }

// ExpectRestart records that the server was stopped on purpose, so that its next start need not wait.
func (in *Instance) ExpectRestart() { in.lastStart = time.Time{} }

// Stop shuts down a standby.
func (in *Instance) Stop(ctx context.Context, reason string) error {
	if in.State().Paused {
		return ErrPaused
	}
	if in.server.Running() {
		in.log.Info("stopping the server", "reason", reason)
	}
	in.lastStart = time.Time{}
	start := time.Now()
	in.Observe(func(o *Observation) { o.Starts = 0 })
	// The time of a planned shutdown does not count towards postgres.unhealthyAfter.
	defer in.Observe(func(o *Observation) { o.HealthyAt = o.HealthyAt.Add(time.Since(start)) })
	return in.server.Stop(ctx)
}

// StopServer stops the copy's task, and shuts its server down. Only the next Fence or Follow starts them again.
func (in *Instance) StopServer(ctx context.Context) error {
	return in.calls.RunExclusive(ctx, func() error {
		in.calls.StopTask()
		in.lastStart = time.Time{}
		return errors.Join(in.server.Stop(ctx), in.KillPrimary(ctx))
	})
}

// SetDelayed starts or ends the delay. It stops the server, which must not assume that it knows the files in pg_wal.
func (in *Instance) SetDelayed(ctx context.Context, delayed bool) error {
	if in.State().Delayed == delayed {
		return nil
	}
	in.MarkNotStreaming()
	if err := in.Stop(ctx, "its replay delay starts or ends"); err != nil {
		return err
	}
	if err := in.wal.LinkIncoming(); err != nil {
		return err
	}
	if err := in.wal.RemoveIncoming(); err != nil {
		return err
	}
	return in.Record(durable.DelaySet{Delayed: delayed})
}
