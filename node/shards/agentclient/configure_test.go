package agentclient

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/shard"
)

// answer is how long a call of Configure takes, and its result.
type answer struct {
	after time.Duration
	code  codes.Code
}

// scriptedAgent gives its answers to Configure in order, and repeats the last one.
type scriptedAgent struct {
	agentpb.AgentClient
	answers []answer
	calls   int
}

func (a *scriptedAgent) Configure(
	ctx context.Context, _ *agentpb.ConfigureRequest, _ ...grpc.CallOption,
) (*agentpb.ConfigureResponse, error) {
	next := a.answers[min(a.calls, len(a.answers)-1)]
	a.calls++
	select {
	case <-time.After(next.after):
		return nil, status.Error(next.code, "scripted")
	case <-ctx.Done():
		return nil, status.FromContextError(ctx.Err()).Err()
	}
}

// attachAgain publishes a session, which lasts an hour, of an agent that had settings. It returns when the node has
// nothing more to do in it.
func attachAgain(t *testing.T, client *scriptedAgent, published func(*Client)) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	a := &Client{
		cfg:         Config{Logger: slog.New(slog.DiscardHandler)},
		client:      client,
		config:      &agentpb.Config{Version: 1},
		configuring: semaphore.NewWeighted(1),
	}
	a.activateSession(&session{ctx: ctx, features: []string{agentwire.FeatureConfigure}})
	published(a)
	a.wg.Wait()
}

func TestAttachedAgentGetsSettingsWhenItIsReady(t *testing.T) {
	for name, answers := range map[string][]answer{
		"busy":    {{0, codes.Unavailable}, {0, codes.Unavailable}, {0, codes.OK}},
		"stuck":   {{time.Minute, codes.OK}, {29 * time.Second, codes.OK}},
		"refuses": {{0, codes.Unavailable}, {0, codes.Unknown}},
	} {
		synctest.Test(t, func(t *testing.T) {
			client := &scriptedAgent{answers: answers}
			attachAgain(t, client, func(*Client) {})
			if client.calls != len(answers) {
				t.Errorf("%s: got %d calls, want %d", name, client.calls, len(answers))
			}
		})
	}
}

func TestNewVersionEndsRetriesOfAttachedAgent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := &scriptedAgent{answers: []answer{{0, codes.Unavailable}}}
		attachAgain(t, client, func(a *Client) {
			if err := a.Configure(t.Context(), shard.Config{Version: 2}); !errors.Is(err, shard.ErrBusy) {
				t.Errorf("got error %v, want ErrBusy", err)
			}
		})
		if client.calls != 2 {
			t.Errorf("got %d calls, want one for each version", client.calls)
		}
	})
}

func TestRetryOfAttachedAgentDelaysOtherCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		attachAgain(t, &scriptedAgent{
			answers: []answer{{0, codes.Unavailable}, {20 * time.Second, codes.OK}},
		}, func(a *Client) {
			time.Sleep(2 * reconfigureRetry)
			if _, err := a.Verify(t.Context(), shard.Config{Version: 1}); err == nil {
				t.Error("Verify during Configure: got no error")
			}
		})
	})
}

// TestTimeoutBehindRetryIsBusy: a call that a retry has delayed did not get its full time, so its time-out is no
// failure of the settings.
func TestTimeoutBehindRetryIsBusy(t *testing.T) {
	const timeout = 10 * time.Second
	refuses, stuck := answer{0, codes.Unknown}, answer{time.Minute, codes.OK}
	for name, c := range map[string]struct {
		retry time.Duration // how long the retry takes
		call  answer
		busy  bool
	}{
		"time-out behind a retry": {timeout / 2, stuck, true},
		"refusal behind a retry":  {timeout / 2, refuses, false},
		"time-out after a retry":  {0, stuck, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			attachAgain(t, &scriptedAgent{
				answers: []answer{{0, codes.Unavailable}, {c.retry, codes.OK}, c.call},
			}, func(a *Client) {
				time.Sleep(2 * reconfigureRetry)
				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				defer cancel()
				if err := a.Configure(ctx, shard.Config{Version: 2}); err == nil ||
					errors.Is(err, shard.ErrBusy) != c.busy {
					t.Errorf("%s: got %v, want an error that is ErrBusy: %t", name, err, c.busy)
				}
			})
		})
	}
}
