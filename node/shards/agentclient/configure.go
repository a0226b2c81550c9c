package agentclient

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/shard"
)

// Configure implements shard.Configurable. An agent that is not attached gets the settings when it attaches.
func (a *Client) Configure(ctx context.Context, c shard.Config) error {
	// reconfigure may hold the lock until the deadline of this call has passed. The agent then counts as busy, not
	// failed.
	waited := !a.configuring.TryAcquire(1)
	if waited {
		a.lockConfiguring()
	}
	defer a.configuring.Release(1)
	a.config = agentwire.EncodeConfig(c)
	if a.LacksFeature(agentwire.FeatureConfigure) {
		return errors.ErrUnsupported
	}
	session := a.session.Load()
	_, err := a.client.Configure(ctx, &agentpb.ConfigureRequest{Config: a.config})
	switch {
	case err == nil:
		return nil
	case session == nil || session.ctx.Err() != nil || status.Code(err) == codes.Unavailable ||
		waited && status.Code(err) == codes.DeadlineExceeded:
		return fmt.Errorf("%w: %s", shard.ErrBusy, reasonOf(err))
	}
	return errors.New(reasonOf(err))
}

// Verify implements shard.Configurable.
func (a *Client) Verify(ctx context.Context, c shard.Config) (shard.Verification, error) {
	if a.LacksFeature(agentwire.FeatureConfigure) {
		return shard.Verification{}, errors.ErrUnsupported
	}
	if !a.configuring.TryAcquire(1) { // the agent gets one call at a time
		return shard.Verification{}, errors.New("the storage agent is being configured")
	}
	defer a.configuring.Release(1)
	resp, err := a.client.Verify(ctx, &agentpb.VerifyRequest{Config: agentwire.EncodeConfig(c)})
	if err != nil {
		return shard.Verification{}, errors.New(reasonOf(err))
	}
	return agentwire.DecodeVerification(resp), nil
}

// activateSession makes a new session the current one, and gives the agent its settings again, because it may have
// restarted. Copies do not lead meanwhile.
func (a *Client) activateSession(current *session) {
	a.lockConfiguring()
	defer a.configuring.Release(1)
	if config := a.config; config != nil && slices.Contains(current.features, agentwire.FeatureConfigure) {
		retry, err := a.reconfigure(current)
		if err != nil { // the error is not logged, because its text may contain secrets
			a.cfg.Logger.Warn("cannot configure the storage agent again",
				"group", a.cfg.Group, "version", config.Version, "retry", retry)
		}
		if retry { // in the background, because a database may be busy until its copies have roles
			a.wg.Go(func() { a.retryConfigure(current, config) })
		}
	}
	a.session.Store(current)
}

// reconfigure repeats the last call of Configure in a session. The caller holds a.configuring.
func (a *Client) reconfigure(current *session) (retry bool, err error) {
	assert.Debug(a.config != nil, "an agent is configured again without settings")
	ctx, cancel := context.WithTimeout(current.outgoing(current.ctx), reconfigureTimeout)
	defer cancel()
	_, err = a.client.Configure(ctx, &agentpb.ConfigureRequest{Config: a.config}, beforeSession{})
	return status.Code(err) == codes.Unavailable || status.Code(err) == codes.DeadlineExceeded, err
}

// retryConfigure sends the configuration again until the agent accepts or refuses it, the session ends, or Configure
// replaces it.
func (a *Client) retryConfigure(current *session, config *agentpb.Config) {
	var err error
	for retry := true; retry; {
		select {
		case <-time.After(reconfigureRetry):
		case <-current.ctx.Done():
			return
		}
		a.lockConfiguring()
		retry, err = false, nil
		if a.config == config {
			retry, err = a.reconfigure(current)
		}
		a.configuring.Release(1)
	}
	if err != nil && current.ctx.Err() == nil {
		a.cfg.Logger.Warn("cannot configure the storage agent again",
			"group", a.cfg.Group, "version", config.Version, "retry", false)
	}
}

// lockConfiguring waits for a.configuring without a time limit.
func (a *Client) lockConfiguring() {
	err := a.configuring.Acquire(context.Background(), 1)
	assert.Debug(err == nil, "a wait without a time limit has failed")
}

// beforeSession marks a call whose context already has the session header, so that inSession passes it through. Such a
// call can be made before its session has become the current one.
type beforeSession struct{ grpc.EmptyCallOption }
