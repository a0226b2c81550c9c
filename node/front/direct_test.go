package front

import (
	"context"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

func text(s string) *message { return wrapperspb.Bytes([]byte(s)) }

// TestWhoAnswers: only a small, plain call with enough time is direct, and it gets a goroutine only if it fails or is slow.
func TestWhoAnswers(t *testing.T) {
	for _, tc := range []struct {
		name, request, want string
		timeout, wake       time.Duration
		fails               bool
		opts                []grpc.CallOption
	}{
		{name: "woken at once", want: "poll", timeout: time.Hour},
		{name: "woken later", want: "poll", timeout: time.Hour, wake: sweepInterval},
		{name: "slow", want: "wait", timeout: time.Hour, wake: 3 * sweepInterval},
		{name: "failed", want: "wait", timeout: time.Hour, fails: true},
		{name: "large", want: "handler", timeout: time.Hour, request: strings.Repeat("x", directBytes)},
		{name: "compressed", want: "handler", timeout: time.Hour, opts: []grpc.CallOption{grpc.UseCompressor(gzip.Name)}},
		{name: "close deadline", want: "handler", timeout: directTimeout / 2},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFixture(t, Config{})
				f.unary = func(context.Context, *message) (any, error) { return text("handler"), nil }
				f.direct = func(c Call, _ *message) Pending {
					p := pending{text("poll"), func(context.Context) (any, error) { return text("wait"), nil }}
					if tc.fails {
						p.resp = nil
					}
					time.AfterFunc(tc.wake, c.Wake)
					return p
				}
				ctx, cancel := context.WithTimeout(t.Context(), tc.timeout)
				defer cancel()
				if got, err := invoke(ctx, f.dial(), directMethod, tc.request, tc.opts...); got != tc.want || err != nil {
					t.Errorf("got %q, %v; want %q", got, err, tc.want)
				}
			})
		})
	}
}

// TestAbandonedCallEndsInWait: whatever ends a direct call, its handler learns of it, so that it can release what it holds.
func TestAbandonedCallEndsInWait(t *testing.T) {
	for _, how := range []string{"deadline", "cancel", "disconnect", "stop"} {
		t.Run(how, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, ended, began := newFixture(t, Config{}), make(chan time.Duration, 1), time.Now()
				f.direct = func(Call, *message) Pending {
					return pending{wait: func(ctx context.Context) (any, error) {
						<-ctx.Done()
						ended <- time.Since(began)
						return nil, ctx.Err()
					}}
				}
				c, want := f.dialRaw().listen(), time.Duration(0)
				c.open(1, directMethod, "grpc-timeout", "3S")
				_ = c.WriteData(1, true, make([]byte, prefixBytes))
				synctest.Wait()
				switch how {
				case "deadline":
					want = 3 * time.Second
				case "cancel":
					_ = c.WriteRSTStream(1, 0)
				case "disconnect":
					_ = c.Close()
				case "stop":
					f.Stop()
				}
				if got := <-ended; got != want {
					t.Errorf("the context ended after %s, want %s", got, want)
				}
			})
		})
	}
}

// TestStuckStepDelaysOthersOnce: calls behind a step that blocks get goroutines, and later ones do not wait at all.
func TestStuckStepDelaysOthersOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, disk := newFixture(t, Config{}), make(chan struct{})
		f.direct = func(c Call, m *message) Pending {
			<-disk
			c.Wake()
			return pending{resp: m}
		}
		cc := f.dial()
		var stuck sync.WaitGroup
		stuck.Go(func() { _, _ = invoke(t.Context(), cc, directMethod, "stuck") })
		synctest.Wait()
		for _, want := range []time.Duration{2 * sweepInterval, 0} {
			began := time.Now()
			if _, err := invoke(t.Context(), cc, directMethod, "x"); err != nil || time.Since(began) != want {
				t.Errorf("got %v after %s, want success after %s", err, time.Since(began), want)
			}
			synctest.Wait()
		}
		close(disk)
		stuck.Wait()
	})
}

// TestCallsKeepTheirMetadata: consecutive calls share a parsed header only if it is the same.
func TestCallsKeepTheirMetadata(t *testing.T) {
	f := newFixture(t, Config{Screen: func(ctx context.Context, _ string) error {
		if len(metadata.ValueFromIncomingContext(ctx, "token-bin")) == 0 {
			return status.Error(codes.Unauthenticated, "no token: 100 % sure ☺")
		}
		return nil
	}})
	f.direct = func(c Call, m *message) Pending {
		_ = grpc.SetTrailer(c.Context(), metadata.MD{"seen-bin": metadata.ValueFromIncomingContext(c.Context(), "token-bin")})
		c.Wake()
		return pending{resp: m}
	}
	f.unary = func(ctx context.Context, m *message) (any, error) { // if this machine pauses for longer than a sweep
		return m, grpc.SetTrailer(ctx, metadata.MD{"seen-bin": metadata.ValueFromIncomingContext(ctx, "token-bin")})
	}
	cc := f.dial()
	for _, token := range []string{"a\x00", "a\x00", "b\xff", "a\x00"} {
		var trailer metadata.MD
		_, err := invoke(metadata.AppendToOutgoingContext(t.Context(), "token-bin", token), cc, directMethod, "", grpc.Trailer(&trailer))
		if got := trailer["seen-bin"]; err != nil || len(got) != 1 || got[0] != token {
			t.Errorf("got %q, %v; want %q", got, err, token)
		}
	}
	if _, err := invoke(t.Context(), cc, directMethod, ""); status.Convert(err).Message() != "no token: 100 % sure ☺" {
		t.Errorf("without a token: got %v, want the refusal", err)
	}
}
