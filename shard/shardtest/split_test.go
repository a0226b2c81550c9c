package shardtest

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/agent"
)

// badSplitter is the sample database with a flaw in its splits and merges.
type badSplitter struct {
	sample

	mu     sync.Mutex
	cuts   []shard.Cut       // the calls of Cut since the start
	values map[string]string // all that this node has written
	frozen map[string]string // values at the first PrepareCut; nil before it
	fenced shard.Epoch       // the highest epoch of any Fence
}

func openBadSplitter(flaw string) func(string, net.Listener) (Database, error) {
	return func(dir string, l net.Listener) (Database, error) {
		db, err := openSample(flaw)(dir, l)
		if err != nil {
			return nil, err
		}
		return &badSplitter{sample: db.(sample), values: map[string]string{}}, nil
	}
}

func (s *badSplitter) lock() (unlock func()) {
	s.mu.Lock()
	return s.mu.Unlock
}

func (s *badSplitter) trueStatus(id shard.ID) shard.Status {
	all, _ := s.DB.Status(context.Background(), id)
	return append(all, shard.Status{})[0]
}

func (s *badSplitter) SplitKey(ctx context.Context, id shard.ID, byLoad bool) ([]byte, error) {
	key, err := s.DB.SplitKey(ctx, id, byLoad && s.flaw != "ignores byLoad")
	span := s.trueStatus(id).Span
	switch {
	case s.flaw == "proposes no key":
		key = nil
	case s.flaw == "proposes the middle of the span":
		key = []byte{0x80}
	case s.flaw == "proposes a key outside the span" && span.End != "":
		key = []byte(span.End)
	case s.flaw == "proposes the hot key again":
		key = []byte("key032")
	case s.flaw == "keeps splitting near a hot key":
		key = []byte(span.Start + "a")
	case s.flaw == "proposes a key instead of a hash":
		key = []byte("key048")
	}
	return key, err
}

func (s *badSplitter) PrepareCut(ctx context.Context, c shard.Cut) error {
	defer s.lock()()
	if s.frozen == nil {
		s.frozen, s.values = s.values, map[string]string{}
	}
	if id := c.From[0].ID; s.flaw == "stops serving in PrepareCut" {
		_, _ = s.DB.Yield(ctx, id, s.trueStatus(id).Held.Position.Epoch, shard.Member{Replica: 1})
	}
	return s.DB.PrepareCut(ctx, c)
}

func (s *badSplitter) Cut(ctx context.Context, c shard.Cut) error {
	defer s.lock()()
	s.cuts = append(s.cuts, c)
	c = shard.Cut{From: slices.Clone(c.From), To: slices.Clone(c.To)}
	last := &c.From[len(c.From)-1]
	source := s.trueStatus(last.ID)
	switch hasSource := source.Held.Whole; {
	case s.flaw == "ignores the offset":
		last.Position.Offset = source.Held.Position.Offset
	case s.flaw == "ignores the epoch":
		last.Position.Epoch = source.Held.Position.Epoch
	case s.flaw == "checks only the first source" && len(c.From) == 2:
		last.Position = source.Held.Position
	case s.flaw == "starts the log at zero":
		c.To[0].Position = shard.Position{}
	case s.flaw == "continues the left log":
		c.To[0].Position = c.From[0].Position
	case s.flaw == "gives the split key to the left":
		c.To[0].Span.End += "\x00"
		c.To[1].Span.Start += "\x00"
	case s.flaw == "takes a missing source for a repeat" && !hasSource, s.flaw == "cuts only in memory":
		return nil
	case s.flaw == "cannot repeat Cut" && !hasSource, s.flaw == "forgets PrepareCut at a restart" && s.frozen == nil:
		return errors.New("no such file")
	case s.flaw == "clears its results first" && len(s.cuts) > 1:
		_ = s.DB.Drop(ctx, c.To[0].ID)
	case s.flaw == "fails half-way" && len(c.From) == 2 && last.Position != source.Held.Position:
		_ = s.DB.Drop(ctx, c.From[0].ID)
	case s.flaw == "cuts in two steps":
		return s.cutInTwoSteps(ctx, c)
	case s.flaw == "reads all data in Cut":
		pause(ctx, time.Duration(source.Bytes)*30*time.Nanosecond)
	case s.flaw == "passes its fence on":
		_, _ = s.DB.Fence(ctx, c.To[0].ID, s.fenced)
	}
	return s.DB.Cut(ctx, c)
}

// cutInTwoSteps creates one result under a temporary ID, and then renames it.
func (s *badSplitter) cutInTwoSteps(ctx context.Context, c shard.Cut) error {
	final := c.To[0]
	c.To[0].ID += 1000
	if err := errors.Join(s.DB.Cut(ctx, c), ctx.Err()); err != nil {
		return err
	}
	pause(ctx, time.Second) // long enough for the check to see this state on a busy machine
	return s.DB.Cut(ctx, shard.Cut{From: c.To[:1], To: []shard.Part{final}})
}

func (s *badSplitter) Close() error {
	if s.flaw == "cuts only in memory" && len(s.cuts) > 0 {
		_ = s.DB.Cut(context.Background(), s.cuts[0]) // an orderly restart hides the flaw
	}
	return s.sample.Close()
}

func (s *badSplitter) Put(ctx context.Context, id shard.ID, key, value string) error {
	defer s.lock()()
	s.values[key] = value
	if s.flaw == "ignores the span" && !s.trueStatus(id).Span.Contains([]byte(key)) {
		return nil
	}
	return s.sample.Put(ctx, id, key, value)
}

func (s *badSplitter) Get(ctx context.Context, id shard.ID, key string) (string, error) {
	defer s.lock()()
	if s.flaw == "cuts the data of PrepareCut" && len(s.cuts) > 0 || s.flaw == "merges stale data" && len(s.cuts) > 1 {
		return s.frozen[key], nil
	}
	return s.sample.Get(ctx, id, key)
}

func (s *badSplitter) Fence(ctx context.Context, id shard.ID, e shard.Epoch) (shard.Held, error) {
	defer s.lock()()
	s.fenced = max(s.fenced, e)
	return s.sample.Fence(ctx, id, e)
}

func (s *badSplitter) Follow(ctx context.Context, c shard.Copy) error {
	if s.flaw == "copies its results again" {
		_ = s.DB.Drop(ctx, c.ID)
	}
	// A lost copy reports the position of its source.
	c.Lost = s.flaw == "reports the position of its source" && c.ID != testShard && !s.trueStatus(c.ID).Held.Whole
	return s.sample.Follow(ctx, c)
}

func (s *badSplitter) Yield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) (shard.Position, error) {
	if s.flaw == "cannot yield to itself" && to.Replica == 1 {
		return shard.Position{}, errors.New("no such follower")
	}
	return s.sample.Yield(ctx, id, e, to)
}

func (s *badSplitter) Drop(ctx context.Context, id shard.ID) error {
	defer s.lock()()
	if s.flaw == "drops the span of a source" || s.flaw == "drops shared files" && id != testShard {
		_ = s.DB.Drop(ctx, s.cuts[0].To[1].ID)
	}
	return s.sample.Drop(ctx, id)
}

func (s *badSplitter) Status(ctx context.Context, ids ...shard.ID) ([]shard.Status, error) {
	defer s.lock()()
	all, err := s.sample.Status(ctx, ids...)
	switch {
	case s.flaw == "keeps the source" && len(all) == 0:
		all = []shard.Status{{ID: ids[0], Held: shard.Held{Whole: true}}}
	case s.flaw == "reports the size of the source" && len(s.cuts) > 0 && len(all) > 0:
		all[0].Bytes *= 2
	case s.flaw == "reports no span" && len(all) > 0:
		all[0].Span = shard.Span{}
	}
	return all, err
}

// servedAgent is a database behind package agent.
type servedAgent struct {
	Database
	stop func() error
}

func (a servedAgent) Close() error { return errors.Join(a.stop(), a.Database.Close()) }

func asAgent(open func(string, net.Listener) (Database, error)) func(string, string, net.Listener) (Agent, error) {
	return func(dir, socket string, l net.Listener) (Agent, error) {
		db, err := open(dir, l)
		if err != nil {
			return nil, err
		}
		ctx, cancel := context.WithCancel(context.Background())
		done := make(chan error, 1)
		go func() { done <- agent.Serve(ctx, socket, db) }()
		return servedAgent{db, func() error { cancel(); return <-done }}, nil
	}
}

func TestSampleKeepsContractAsAgent(t *testing.T) {
	t.Parallel()
	RunAgent(t, asAgent(openSample("")))
}

func TestChecksFindFlawsOfSplitter(t *testing.T) {
	t.Parallel()
	const cancelled = "after a cancelled Cut"
	byHash := func(g *group) { g.partition = shard.ByHash; splitKeyHalvesBytes(g) }
	timedOnce := func(g *group) { g.cutAttempts = 1; cutTimeIsIndependentOfSize(g) }
	for _, c := range []struct {
		flaw  string
		check func(*group)
		want  string
	}{
		{"proposes no key", splitKeyHalvesBytes, "want about half"},
		{"proposes the middle of the span", splitKeyHalvesBytes, "want about half"},
		{"proposes a key outside the span", splitKeyHalvesBytes, "want a key inside the span"},
		{"proposes a key instead of a hash", byHash, "want a hash"},
		{"ignores byLoad", splitKeyHalvesLoad, "that get the requests"},
		{"proposes the hot key again", hotKeyStopsSplitting, "above its start"},
		{"keeps splitting near a hot key", hotKeyStopsSplitting, "a third split"},
		{"stops serving in PrepareCut", prepareCutChangesNothing, "on node a after PrepareCut"},
		{"forgets PrepareCut at a restart", prepareCutChangesNothing, "Cut after PrepareCut and a restart"},
		{"cuts the data of PrepareCut", prepareCutChangesNothing, "between PrepareCut and Cut"},
		{"cannot yield to itself", cutsKeepData, "including the leader"},
		{"ignores the offset", cutNeedsExactPositions, "although the source's log ends"},
		{"ignores the epoch", cutNeedsExactPositions, "although the source's log ends"},
		{"checks only the first source", cutNeedsExactPositions, "although the source's log ends"},
		{"takes a missing source for a repeat", cutNeedsExactPositions, "without a copy"},
		{"fails half-way", cutNeedsExactPositions, "after a failed Cut"},
		{"starts the log at zero", cutsKeepData, "after Cut: got the copies"},
		{"continues the left log", cutsKeepData, "after Cut: got the copies"},
		{"gives the split key to the left", cutsKeepData, "after Cut: got the copies"},
		{"keeps the source", cutsKeepData, "after Cut: got the copies"},
		{"reports no span", cutsKeepData, "after Cut: got the copies"},
		{"ignores the span", cutsKeepData, "outside its span"},
		{"merges stale data", cutsKeepData, "after a merge"},
		{"cannot repeat Cut", repeatedCutChangesNothing, "repeated Cut on node a"},
		{"clears its results first", repeatedCutChangesNothing, "after a repeated Cut"},
		{"cuts only in memory", cutSurvivesCrash, "after Cut and a crash"},
		{"cuts in two steps", cutSurvivesCrash, "after a crash during Cut"},
		{"cuts in two steps", cancelledCutIsAtomic, cancelled},
		{"reads all data in Cut", timedOnce, "move the slow part"},
		{"passes its fence on", resultsAreIndependent, "below the accepted epoch of its source"},
		{"drops the span of a source", resultsAreIndependent, "after a Drop of the source"},
		{"drops shared files", resultsAreIndependent, "has deleted the other half"},
		{"copies its results again", cutCopiesNoData, "followers must keep their data"},
		{"reports the position of its source", partialCopyReportsNoPosition, "want the zero position"},
		{"reports the size of the source", impatiently(splitKeyHalvesBytes), "its share of the data"},
	} {
		check := func(g *group) {
			g.partitionBy(shard.ByKey)
			c.check(g)
		}
		open := openBadSplitter(c.flaw)
		t.Run(c.flaw, func(t *testing.T) { wantFailure(t, open, check, c.want) })
		if c.want != cancelled { // gRPC does not send a call whose context has ended
			t.Run(c.flaw+" as an agent", func(t *testing.T) {
				wantFailure(t, throughAgent(asAgent(open)), check, c.want)
			})
		}
	}
}
