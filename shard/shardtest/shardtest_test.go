package shardtest

import (
	"context"
	"errors"
	"fmt"
	"net"
	"runtime"
	"strings"
	"testing"

	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// sample is the sample database, with a flaw if one is named.
type sample struct {
	*shardkv.DB
	flaw string
}

func openSample(flaw string) func(string, net.Listener) (Database, error) {
	return func(dir string, l net.Listener) (Database, error) {
		db, err := shardkv.Open(dir)
		if err != nil {
			return nil, err
		}
		go func() { _ = db.Serve(l) }()
		return sample{db, flaw}, nil
	}
}

func (s sample) do(ctx context.Context, id shard.ID, txn *kvpb.Txn) (*kvpb.Result, error) {
	resp, err := s.Do(ctx, &kvpb.DoRequest{Shard: uint32(id), Txn: txn})
	if err == nil && resp.Result == nil {
		err = errors.New("not the leader")
	}
	return resp.GetResult(), err
}

func (s sample) Put(ctx context.Context, id shard.ID, key, value string) error {
	_, err := s.do(ctx, id, &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte(key), Value: []byte(value)}}})
	return err
}

func (s sample) Get(ctx context.Context, id shard.ID, key string) (string, error) {
	result, err := s.do(ctx, id, &kvpb.Txn{ReadFrom: []byte(key), ReadTo: []byte(key + "\x00")})
	if len(result.GetItems()) == 0 {
		return "", err
	}
	return string(result.Items[0].Value), nil
}

func (s sample) Fence(ctx context.Context, id shard.ID, e shard.Epoch) (shard.Held, error) {
	held, err := s.DB.Fence(ctx, id, e)
	if s.flaw == "accepts lower epochs" {
		err = nil
	}
	return held, err
}

func (s sample) Follow(ctx context.Context, c shard.Copy) error {
	c.Lost = c.Lost && s.flaw != "ignores Lost"
	if s.flaw == "ignores GroupID" {
		c.GroupID = 1
	}
	return s.DB.Follow(ctx, c)
}

func (s sample) Lead(ctx context.Context, c shard.Copy) error {
	if s.flaw == "ignores the lease" {
		c.Leads = func() bool { return true }
	}
	if s.flaw == "ignores GroupID" {
		c.GroupID = 1
	}
	return s.DB.Lead(ctx, c)
}

func (s sample) Confirm(ctx context.Context, c shard.Copy) error {
	if s.flaw == "ignores Confirm" {
		return nil
	}
	return s.DB.Confirm(ctx, c)
}

func (s sample) Yield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) (shard.Position, error) {
	if s.flaw == "yields at once" {
		return shard.Position{}, nil
	}
	return s.DB.Yield(ctx, id, e, to)
}

func (s sample) Drop(ctx context.Context, id shard.ID) error {
	if s.flaw == "does not drop" {
		return nil
	}
	return s.DB.Drop(ctx, id)
}

func TestSampleKeepsContract(t *testing.T) { Run(t, openSample("")) }

// failure records the failure of a check, instead of failing the test.
type failure struct {
	testing.TB
	message string
}

func (f *failure) Fatalf(format string, args ...any) {
	f.message = fmt.Sprintf(format, args...)
	runtime.Goexit()
}

// patiently gives the calls that must not succeed all the time of the check, so that a flaw is found on any machine.
func patiently(check func(*group)) func(*group) {
	return func(g *group) {
		g.refusalWait = checkTimeout
		check(g)
	}
}

// The flaws are those whose detection does not depend on the speed of the machine.
func TestChecksFindFlaws(t *testing.T) {
	for _, c := range []struct {
		flaw  string
		check func(*group)
		want  string
	}{
		{"accepts lower epochs", lowerEpochsAreRefused, "Fence succeeded at a lower epoch"},
		{"ignores Lost", lostCopyDoesNotUnderstate, "Fence of a lost copy"},
		{"ignores the lease", onlyLeaderWithLeaseServes, "while Copy.Leads returned false"},
		{"does not drop", copyMoves, "Status after Drop"},
		{"ignores Confirm", confirmChangesQuorum, "Confirm returned before"},
		{"yields at once", yieldWaitsForSuccessor, "Yield returned before"},
		{"ignores GroupID", patiently(droppedFollowerDoesNotAcknowledge), "of a dropped group"},
		{"ignores GroupID", patiently(droppedLeaderGetsNoAcknowledgement), "of a dropped group"},
	} {
		t.Run(c.flaw, func(t *testing.T) {
			f, done := &failure{TB: t}, make(chan struct{})
			g := newGroup(f, openSample(c.flaw))
			go func() {
				defer close(done)
				c.check(g)
			}()
			if <-done; !strings.Contains(f.message, c.want) {
				t.Errorf("got failure %q, want %q", f.message, c.want)
			}
		})
	}
}
