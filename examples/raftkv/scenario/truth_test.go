//go:build servers && linux

package scenario

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"syscall"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/dial"
	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard"
)

const (
	copies = 3
	// maxFlattery is how long the status may show a shard as better than it is. docs/explanation/promise.md allows
	// about ten seconds. The rest is for Raft's time-outs, and for a busy machine.
	maxFlattery   = 20 * time.Second
	samplePause   = 500 * time.Millisecond
	sampleTimeout = 10 * time.Second
)

// holding is a member, as its database reports it.
type holding struct {
	shard.RaftStatus
	machine  *machine
	isCutOff bool
}

// truth is the state of a shard according to the databases and the network, without Cairn.
type truth struct {
	members []holding
	leader  *holding  // nil: none
	working []holding // the voters that the leader reaches, and that have its log
}

// verdict has the parts of the group's promise that the truth decides.
type verdict struct {
	kept                 bool
	unavailable, lacking int
}

// sample is the promise that Cairn shows, and the truth just afterwards.
type sample struct {
	at      time.Time
	promise *clusterpb.Promise
	shards  [shards]truth
}

// judge keeps comparing the status with the truth.
type judge struct {
	c      *cluster
	client clusterpb.ClusterClient

	mu        sync.Mutex
	latest    *sample
	samples   int
	flattered [shards]time.Time // since when the status has been better than the shard; zero if it is not
	longest   time.Duration     // of those periods, since the last report
	worstLie  string
}

func startJudge(c *cluster) *judge {
	conn, err := dial.Direct(c.nodeAddress(0))
	c.must(err)
	j := &judge{c: c, client: clusterpb.NewClusterClient(conn), latest: &sample{}}
	var running sync.WaitGroup
	running.Go(func() {
		for rig.Sleep(c.Context(), samplePause) {
			if s, err := j.takeSample(); err == nil { // awaitVerdict fails if no sample succeeds
				j.record(s)
			}
		}
	})
	c.Cleanup(func() {
		running.Wait()
		c.must(conn.Close())
	})
	return j
}

func (j *judge) takeSample() (*sample, error) {
	ctx, cancel := context.WithTimeout(j.c.Context(), sampleTimeout)
	defer cancel()
	s, previous := &sample{at: time.Now()}, j.last()
	status, err := j.client.Status(ctx, &clusterpb.StatusRequest{Problems: true})
	if err != nil {
		return nil, err
	}
	for _, p := range status.GetDiagnosis().GetPromises() {
		if p.Keyspace == group {
			s.promise = p
		}
	}
	holdings, err := j.c.holdings(ctx)
	for _, h := range holdings {
		s.shards[h.Shard].members = append(s.shards[h.Shard].members, h)
	}
	for i := range s.shards {
		s.shards[i].derive(previous.shards[i].leader)
	}
	return s, err
}

// holdings asks each running database for its members.
func (c *cluster) holdings(ctx context.Context) (all []holding, _ error) {
	running := map[string]holding{} // by endpoint
	c.mu.Lock()
	for _, m := range c.machines {
		if m.process.Running() {
			running[c.endpoint(m.host)] = holding{machine: m, isCutOff: m.zone == c.cutZone}
		}
	}
	c.mu.Unlock()
	for endpoint, h := range running {
		members, err := readMembers(ctx, endpoint)
		if err != nil && !errors.Is(err, syscall.ECONNREFUSED) {
			return nil, err
		}
		for _, h.RaftStatus = range members {
			all = append(all, h)
		}
	}
	return all, nil
}

func readMembers(ctx context.Context, endpoint string) (members []shard.RaftStatus, _ error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+endpoint+"/members", nil)
	if err != nil {
		return nil, err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	err = json.NewDecoder(resp.Body).Decode(&members)
	return members, err
}

// derive finds the leader and the working voters. It ignores CaughtUp, on which Cairn relies. Instead a voter must have
// the entries that the leader had in the previous sample.
func (t *truth) derive(previousLeader *holding) {
	for i, h := range t.members {
		if h.Leader == h.Member && (t.leader == nil || h.Term > t.leader.Term) {
			t.leader = &t.members[i]
		}
	}
	if t.leader == nil {
		return
	}
	needed := t.leader.LastIndex
	if previousLeader != nil {
		needed = min(needed, previousLeader.LastIndex)
	}
	for _, p := range t.leader.Members {
		for _, h := range t.members {
			isVoter := p.Voter && h.Member == p.Member && h.Cluster == t.leader.Cluster
			if isVoter && h.isCutOff == t.leader.isCutOff && h.LastIndex >= needed {
				t.working = append(t.working, h)
			}
		}
	}
}

// survives reports whether a majority of the voters works after the loss of any "node", any "zone", or of nothing.
func (t *truth) survives(loss string) bool {
	if t.leader == nil {
		return false
	}
	voters, mostLost, inZone := 0, 0, map[string]int{}
	for _, p := range t.leader.Members {
		if p.Voter {
			voters++
		}
	}
	for _, h := range t.working {
		inZone[h.machine.zone]++
		mostLost = max(mostLost, map[string]int{"node": 1, "zone": inZone[h.machine.zone]}[loss])
	}
	return 2*(len(t.working)-mostLost) > voters
}

// flattery returns what a promise claims about a shard that is not true, or "".
func (t *truth) flattery(p *clusterpb.Promise) string {
	switch {
	case p == nil || p.Unknown.GetCount() > 0:
		return ""
	case !t.survives("none") && p.Unavailable.GetCount() == 0:
		return "it accepts writes"
	case t.survives("none") && len(t.working) < int(p.CopiesWorking):
		return fmt.Sprintf("%d copies work instead of %d", p.CopiesWorking, len(t.working))
	case p.Survives != "none" && !t.survives(p.Survives):
		return "it survives the loss of any " + p.Survives
	}
	return ""
}

func (s *sample) shown() verdict {
	p := s.promise
	return verdict{p.GetKept(), int(p.GetUnavailable().GetCount()), int(p.GetLackingCopies().GetCount())}
}

func (s *sample) real() verdict {
	v := verdict{kept: true}
	for _, t := range s.shards {
		if !t.survives("none") {
			v.unavailable++
		} else if len(t.working) < copies {
			v.lacking++
		}
		v.kept = v.kept && len(t.working) >= copies && t.survives("zone")
	}
	return v
}

func (j *judge) record(s *sample) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.latest = s
	j.samples++
	for i, t := range s.shards {
		lie := t.flattery(s.promise)
		switch {
		case lie == "":
			j.flattered[i] = time.Time{}
		case j.flattered[i].IsZero():
			j.flattered[i] = s.at
		case s.at.Sub(j.flattered[i]) > j.longest:
			j.longest = s.at.Sub(j.flattered[i])
			j.worstLie = fmt.Sprintf(" (shard %d until %s: %s)", i, s.at.Format(time.TimeOnly), lie)
		}
	}
}

func (j *judge) last() *sample {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.latest
}

// await returns the first new sample that meets a condition.
func (j *judge) await(what string, condition func(*sample) error) (s *sample) {
	j.c.Helper()
	began := time.Now()
	j.c.await(what, func() error {
		s = j.last()
		if s.at.Before(began) {
			return errors.New("there is no new sample")
		}
		return condition(s)
	})
	return s
}

// awaitVerdict waits until both Cairn and the databases show a verdict.
func (j *judge) awaitVerdict(want verdict) {
	j.c.Helper()
	j.await("the verdict", func(s *sample) error {
		if s.shown() != want || s.real() != want {
			return fmt.Errorf("Cairn shows %+v, and the databases %+v; want %+v", s.shown(), s.real(), want)
		}
		return nil
	})
}

// report fails if the status has flattered a shard for too long since the last call.
func (j *judge) report() string {
	j.mu.Lock()
	defer j.mu.Unlock()
	text := fmt.Sprintf("in %d samples, the status was too good for at most %.1f s%s",
		j.samples, j.longest.Seconds(), j.worstLie)
	if j.longest > maxFlattery {
		j.c.Error(text)
	}
	j.samples, j.longest, j.worstLie = 0, 0, ""
	return text
}
