package shardtest

import (
	"context"
	"errors"
	"fmt"
	"net"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// sample is the sample database, with a flaw if one is named.
type sample struct {
	*shardkv.DB
	flaw      string
	stored    *[]shard.Member // the members of the first Lead; they survive a restart
	partition *atomic.Int32   // of the latest Lead
}

func openSample(flaw string) func(string, net.Listener) (Database, error) {
	stored := new([]shard.Member)
	return func(dir string, l net.Listener) (Database, error) {
		db, err := shardkv.Open(dir)
		if err != nil {
			return nil, err
		}
		if strings.HasPrefix(flaw, "volatile") {
			db.AllowVolatile()
		}
		go func() { _ = db.Serve(l) }()
		return sample{db, flaw, stored, new(atomic.Int32)}, nil
	}
}

// do runs a transaction for a key, which it routes and prefixes as the database's client does.
func (s sample) do(ctx context.Context, id shard.ID, key string, txn func(string) *kvpb.Txn) (*kvpb.Result, error) {
	req, partition := &kvpb.DoRequest{Shard: uint32(id)}, shard.Partition(s.partition.Load())
	if partition != shard.Modulo {
		req.RoutingKey = partition.RoutingKey([]byte(key))
	}
	if partition == shard.ByHash {
		key = string(req.RoutingKey) + key
	}
	req.Txn = txn(key)
	resp, err := s.Do(ctx, req)
	if err == nil && resp.Result == nil {
		err = errors.New("not the leader")
	}
	return resp.GetResult(), err
}

func (s sample) Put(ctx context.Context, id shard.ID, key, value string) error {
	_, err := s.do(ctx, id, key, func(key string) *kvpb.Txn {
		return &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte(key), Value: []byte(value)}}}
	})
	return err
}

func (s sample) Get(ctx context.Context, id shard.ID, key string) (string, error) {
	result, err := s.do(ctx, id, key, func(key string) *kvpb.Txn {
		return &kvpb.Txn{ReadFrom: []byte(key), ReadTo: []byte(key + "\x00")}
	})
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
	if s.flaw == "volatile, and hides a rollback" && held.Async.RolledBack {
		held = shard.Held{Whole: true}
	}
	if s.flaw == "omits the stamp" {
		held.Candidacy.Stamp = 0
	}
	return held, err
}

func (s sample) Follow(ctx context.Context, c shard.Copy) error {
	c.Lost = c.Lost && s.flaw != "ignores Lost"
	if s.flaw == "ignores GroupID" {
		c.GroupID = 1
	}
	if s.flaw == "ignores Copy.Stamp" {
		c.Stamp = 0
	}
	return s.DB.Follow(ctx, c)
}

func (s sample) Lead(ctx context.Context, c shard.Copy) error {
	s.partition.Store(int32(c.Keys.Partition))
	if s.flaw == "ignores the lease" {
		c.Leads = func() bool { return true }
	}
	if s.flaw == "ignores GroupID" {
		c.GroupID = 1
	}
	if s.flaw == "ignores an ended context" {
		ctx = context.WithoutCancel(ctx)
	}
	switch {
	case *s.stored == nil:
		*s.stored = c.Members
	case s.flaw == "leads with stored voters":
		c.Members = *s.stored
	case s.flaw == "cannot repeat Lead":
		return errors.New("the server has stopped")
	}
	return s.DB.Lead(ctx, s.misread(c))
}

// misread applies the flaws that Lead and Confirm share.
func (s sample) misread(c shard.Copy) shard.Copy {
	switch s.flaw {
	case "ignores All":
		c.Mode.All = false
	case "ignores Generation":
		c.Generation = 0
	case "does not notify":
		c.Notify = func() {}
	case "counts observers":
		if len(c.Members) > 3 { // in place of a voter
			c.Members[2].Voter, c.Members[3].Voter = false, true
		}
	}
	return c
}

func (s sample) Status(ctx context.Context, ids ...shard.ID) ([]shard.Status, error) {
	all, err := s.DB.Status(ctx, ids...)
	if s.flaw == "omits silent followers" && len(all) > 0 {
		all[0].Followers = slices.DeleteFunc(all[0].Followers, func(f shard.Follower) bool { return !f.CaughtUp })
	}
	return all, err
}

func (s sample) Confirm(ctx context.Context, c shard.Copy) error {
	if s.flaw == "ignores Confirm" {
		return nil
	}
	return s.DB.Confirm(ctx, s.misread(c))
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

func TestSampleKeepsContract(t *testing.T) {
	t.Parallel()
	Run(t, openSample(""))
}

// cache is the volatile sample, which declares only asynchronous acknowledgements.
type cache struct{ Database }

func (cache) Describe() shard.Description {
	return shard.Description{Name: "cache", Acks: []shard.Acks{shard.AcksAsync}}
}

func TestVolatileSampleKeepsContract(t *testing.T) {
	t.Parallel()
	open := openSample("volatile")
	RunAt(t, func(dir, address string) (Database, error) {
		l, err := net.Listen("tcp", address)
		if err != nil {
			return nil, err
		}
		db, err := open(dir, l)
		return listening{cache{db}, l}, err
	})
}

// listening closes the listener of a database, even if the database does not serve yet.
type listening struct {
	cache
	listener net.Listener
}

func (d listening) Close() error {
	defer d.listener.Close()
	return d.cache.Close()
}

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

// impatiently shortens the wait for a report of a stalled voter that will never come.
func impatiently(check func(*group)) func(*group) {
	return func(g *group) {
		g.stallWait = 2 * shard.StallTimeout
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
		{"omits the stamp", stampShowsRollback, "Fence after a crash"},
		{"ignores Copy.Stamp", lostCopyInheritsStamp, "want Copy.Stamp"},
		{"ignores the lease", onlyLeaderWithLeaseServes, "while Copy.Leads returned false"},
		{"does not drop", copyMoves, "Status after Drop"},
		{"ignores Confirm", confirmChangesQuorum, "Confirm returned before"},
		{"ignores Confirm", asynchronously(confirmWaitsForMajority), "Confirm returned before"},
		{"yields at once", asynchronously(handOverKeepsAllWrites), "which Yield returned"},
		{"volatile, and hides a rollback", asynchronously(restartedCopyDoesNotUnderstate), "or RolledBack"},
		{"yields at once", yieldWaitsForSuccessor, "Yield returned before"},
		{"ignores GroupID", patiently(droppedFollowerDoesNotAcknowledge), "of a dropped group"},
		{"ignores GroupID", patiently(droppedLeaderGetsNoAcknowledgement), "of a dropped group"},
		{"counts observers", patiently(observerDoesNotAcknowledge), "only an observer"},
		{"ignores All", patiently(writeNeedsAllVoters), "only a majority has"},
		{"ignores All", patiently(shorterLogTakesOver), "only a majority has"},
		{"ignores All", patiently(allChangesWithinEpoch), "Confirm with Copy.All returned before"},
		{"omits silent followers", impatiently(leadIsRepeatedWithFewerVoters), "as Stalled"},
		{"cannot repeat Lead", leadIsRepeatedWithFewerVoters, "Lead with fewer voters"},
		{"does not notify", impatiently(removalOfStalledVoterReleasesWrite), "call Notify"},
		{"ignores Confirm", confirmWaitsForNewVoter, "Confirm returned before a new voter"},
		{"ignores Generation", patiently(lowerGenerationsAreIgnored), "lower Generation"},
		{"ignores an ended context", cancelledLeadCreatesNoCopy, "created a copy"},
		{"leads with stored voters", patiently(leadReplacesStoredVoters), "before its restart"},
	} {
		t.Run(c.flaw, func(t *testing.T) { wantFailure(t, openSample(c.flaw), c.check, c.want) })
	}
}

func wantFailure(t *testing.T, open func(string, net.Listener) (Database, error), check func(*group), want string) {
	f, done := &failure{TB: t}, make(chan struct{})
	g := newGroup(f, open)
	go func() {
		defer close(done)
		check(g)
	}()
	<-done
	if !strings.Contains(f.message, want) {
		t.Errorf("got failure %q, want %q", f.message, want)
	}
}
