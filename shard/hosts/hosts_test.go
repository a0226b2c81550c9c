package hosts

import (
	"context"
	"errors"
	"net"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func answer(addresses ...string) func(context.Context, string) ([]string, error) {
	return func(context.Context, string) ([]string, error) { return addresses, nil }
}

func deny(_ context.Context, host string) ([]string, error) {
	return nil, &net.DNSError{Name: host, Err: "no such host", IsNotFound: true}
}

func staySilent(ctx context.Context, host string) ([]string, error) {
	<-ctx.Done()
	return nil, &net.DNSError{Name: host, Err: "i/o timeout", IsTimeout: true}
}

func wantLookup(t *testing.T, r *Resolver, wait time.Duration, want ...string) {
	t.Helper()
	start := time.Now()
	got, err := r.Lookup(t.Context(), "db1")
	if took := time.Since(start); err != nil || !slices.Equal(got, want) || took != wait {
		t.Errorf("got %v (%v) after %s, want %v after %s", got, err, took, want, wait)
	}
	<-time.After(2 * lookupTimeout)
}

func TestLastKnownAddressServes(t *testing.T) {
	dir := t.TempDir() + "/hosts"
	synctest.Test(t, func(t *testing.T) {
		r := Open(dir)
		r.lookup = answer("192.0.2.1", "192.0.2.2")
		wantLookup(t, r, 0, "192.0.2.1", "192.0.2.2")
		r.lookup = answer("192.0.2.2", "192.0.2.1")
		wantLookup(t, r, 0, "192.0.2.1", "192.0.2.2")
		r.lookup = answer("192.0.2.3")
		wantLookup(t, r, 0, "192.0.2.3")
		if got := r.Substitute(t.Context(), "db1"); got != nil || r.Warning("db1") != "" {
			t.Errorf("got the substitute %v and the warning %q, want none", got, r.Warning("db1"))
		}
		r.lookup = deny
		wantLookup(t, r, 0, "192.0.2.3")
		wasDenied := r.IsDenied("db1")
		r.lookup = staySilent
		wantLookup(t, r, answerWait, "192.0.2.3")
		if !wasDenied || r.IsDenied("db1") {
			t.Errorf("got denied=%t and %t, want it only after an answer", wasDenied, r.IsDenied("db1"))
		}
		wantLookup(t, r, 0, "192.0.2.3")
		if got := r.Warning("db1"); !strings.Contains(got, "db1 (i/o timeout), so its last known address 192.0.2.3") {
			t.Errorf("got the warning %q, want the cause and the address", got)
		}

		restarted := Open(dir)
		restarted.lookup = staySilent
		wantLookup(t, restarted, firstAnswerWait, "192.0.2.3")
	})
}

func TestUnknownNameFailsAsLookup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := Open("")
		r.lookup = staySilent
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := r.Dial(ctx, "db1:5432")
		if _, ok := errors.AsType[*net.DNSError](err); !ok {
			t.Errorf("got %v, want a failed look-up", err)
		}
		<-time.After(lookupTimeout)
	})
}
