package backup

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

const day = 24 * time.Hour

var (
	sunday = time.Date(2030, 1, 6, 0, 0, 0, 0, time.UTC)
	weekly = &metapb.PlacementPolicy{FullBackups: "0 2 * * SUN", IncrementalBackups: "0 2 * * *"}
)

// leader drives a planner as node/shards does. Each backup takes ten minutes.
type leader struct {
	*Planner
	now        time.Time
	repository []*metapb.ShardBackup
	attempts   []string // such as "Sun 02:00 full"

	listError, backupError string
	storesNothing          bool
}

func newLeader(policy *metapb.PlacementPolicy) *leader {
	l := &leader{now: sunday}
	l.failOver(policy)
	return l
}

func (l *leader) failOver(policy *metapb.PlacementPolicy) {
	l.Planner = NewPlanner(l.now)
	l.SetPolicy(l.now, policy)
}

func (l *leader) list() { l.OnListed(l.now, slices.Clone(l.repository), l.listError) }

func (l *leader) store(started time.Time, incremental bool) {
	l.repository = append(l.repository, &metapb.ShardBackup{
		Incremental:        incremental,
		StartedUnixMicros:  started.Truncate(time.Second).UnixMicro(),
		FinishedUnixMicros: started.Add(10 * time.Minute).Truncate(time.Second).UnixMicro(),
	})
}

// run lets time pass. A backup that is not complete by then never ends.
func (l *leader) run(d time.Duration) {
	end := l.now.Add(d)
	for l.now = later(l.now, l.WakeAt()); l.now.Before(end); l.now = later(l.now, l.WakeAt()) {
		l.list()
		job := l.Start(l.now)
		if job == nil {
			continue
		}
		l.attempts = append(l.attempts, l.now.Format("Mon 15:04 ")+KindName(job.Incremental))
		l.now = l.now.Add(10 * time.Minute)
		if l.now.After(end) {
			break
		}
		if !l.storesNothing {
			l.store(job.Since, job.Incremental)
		}
		l.list()
		l.OnFinished(l.now, l.backupError)
	}
	l.now = end
}

// want checks the attempts since the previous call, and the present problems.
func (l *leader) want(t *testing.T, attempts string, problems ...clusterpb.BackupProblemKind) {
	t.Helper()
	if got := strings.Join(l.attempts, ", "); got != attempts {
		t.Errorf("got the attempts %q, want %q", got, attempts)
	}
	l.attempts = nil
	isKind := func(p *clusterpb.BackupProblem, k clusterpb.BackupProblemKind) bool { return p.Kind == k }
	if got := l.Problems(l.now); !slices.EqualFunc(got, problems, isKind) {
		t.Errorf("got the problems %v, want %v", got, problems)
	}
}

func TestEachScheduledBackupIsTakenOnceAcrossFailovers(t *testing.T) {
	for seed := range uint64(5) {
		random, l := rand.New(rand.NewPCG(seed, 0)), newLeader(weekly)
		l.store(sunday.Add(-time.Hour), false /* incremental */)
		for skew := time.Duration(0); l.now.Before(sunday.Add(14 * day)); l.failOver(weekly) {
			l.run(time.Duration(random.Int64N(int64(time.Hour))))
			next := time.Duration(random.Int64N(int64(maxClockSkew))) // the error of the next leader's clock
			l.now, skew = l.now.Add(next-skew), next
		}
		var got, want []string
		for _, b := range l.repository[1:] {
			got = append(got, fmt.Sprint(int(finished(b).Sub(sunday)/day), KindName(b.Incremental)))
		}
		for i := range 14 {
			want = append(want, fmt.Sprint(i, KindName(i%7 != 0)))
		}
		if !slices.Equal(got, want) {
			t.Fatalf("seed %d: got the backups %v, want %v", seed, got, want)
		}
	}
}

func TestNewLeaderWaitsForBackupOfItsPredecessor(t *testing.T) {
	l := newLeader(weekly)
	started := sunday.Add(-10*time.Minute + 5*time.Second)
	job := l.Request(l.now, Job{Since: started})
	l.run(5 * time.Second)
	l.want(t, "")
	l.store(started, false /* incremental */)
	l.run(time.Hour)
	l.want(t, "")
	if b, cause := l.Result(l.now, job); b == nil {
		t.Errorf("got the result %q, want the predecessor's backup", cause)
	}
}

// The former leader's clock was ahead, so its backup seems to start while the requested backup runs.
func TestPostdatedBackupDoesNotSatisfyRequest(t *testing.T) {
	l := newLeader(nil /* policy */)
	l.store(sunday.Add(5*time.Minute), false /* incremental */)
	l.storesNothing, l.backupError = true, "disk full"
	job := l.Request(l.now, Job{})
	l.run(time.Hour)
	if b, cause := l.Result(l.now, job); b != nil || !strings.Contains(cause, l.backupError) {
		t.Errorf("got the backup %v and the failure %q, want only %q", b, cause, l.backupError)
	}
}

func TestOneBackupMakesUpForAllMissingOnes(t *testing.T) {
	for name, prepare := range map[string]func(*leader){
		"empty repository": func(*leader) {},
		"long outage":      func(l *leader) { l.store(sunday.Add(-30*day), false) },
		"wrong date":       func(l *leader) { l.store(sunday.Add(365*day), false) },
		"major upgrade":    func(l *leader) { l.store(sunday.Add(-time.Hour), false); l.repository[0].Outdated = true },
	} {
		t.Run(name, func(t *testing.T) {
			l := newLeader(weekly)
			prepare(l)
			l.run(2 * day)
			l.want(t, "Sun 00:00 full, Sun 02:00 full, Mon 02:00 incremental")
		})
	}
}

func TestOutdatedBackupsAreReportedWithoutSchedule(t *testing.T) {
	l := newLeader(nil /* policy */)
	l.run(time.Hour)
	l.want(t, "")
	l.store(sunday, false /* incremental */)
	l.repository[0].Outdated = true
	l.run(time.Hour)
	l.want(t, "", Overdue)
	l.Request(l.now, Job{})
	l.run(time.Hour)
	l.want(t, "Sun 02:00 full")
}

func TestFailedBackupIsRetriedLessAndLessOften(t *testing.T) {
	for _, cause := range []string{"disk full", ""} {
		l := newLeader(weekly)
		l.storesNothing, l.backupError = true, cause
		l.run(55 * time.Minute)
		l.want(t, "Sun 00:00 full, Sun 00:20 full, Sun 00:40 full", Failed)
		l.run(3 * time.Hour)
		l.want(t, "Sun 01:00 full, Sun 01:20 full, Sun 01:46 full, Sun 02:28 full, Sun 03:38 full", Failed, Overdue)
		l.storesNothing = false // an error after the backup is stored is no reason to repeat it
		l.run(10 * time.Hour)
		l.want(t, "Sun 04:48 full")
	}
}

func TestUnreadableRepositoryIsNotTakenForEmpty(t *testing.T) {
	l := newLeader(weekly)
	l.store(sunday.Add(-time.Hour), false /* incremental */)
	l.listError = "no route to host"
	job := l.Request(l.now, Job{})
	l.run(time.Hour)
	l.want(t, "", Failed)
	if _, cause := l.Result(l.now, job); !strings.Contains(cause, l.listError) {
		t.Errorf("got the result %q, want %q", cause, l.listError)
	}
	l.listError = ""
	l.run(time.Minute)
	l.want(t, "")
	l.listError = "no route to host"
	l.run(3 * time.Hour)
	l.want(t, "", Failed, Overdue)
}

func TestRepeatedRequestCausesOneAttempt(t *testing.T) {
	l := newLeader(nil /* policy */)
	repeat := func(job Job) {
		for range 3 {
			job = l.Request(l.now, job)
			l.run(time.Hour)
		}
	}
	repeat(Job{Incremental: true})
	repeat(Job{Incremental: true, Since: sunday.Add(365 * day)})
	l.want(t, "Sun 00:00 full, Sun 03:00 incremental")
	l.storesNothing = true
	repeat(Job{})
	l.want(t, "Sun 06:00 full", Failed)
}

func TestBadSchedulesAreRefused(t *testing.T) {
	for _, text := range []string{"", "daily", "0 25 * * *", "0 0 30 2 *", "TZ=", "CRON_TZ=UTC @daily", "@every -1h"} {
		if CheckSchedule(text) == nil {
			t.Errorf("the schedule %q was accepted", text)
		}
	}
}

func TestSummaryNamesFirstShardOfEachProblem(t *testing.T) {
	var s Summary
	for _, shard := range []uint32{7, 3, 5} {
		s.Add(&clusterpb.CopyStatus{
			BackupProblems: []*clusterpb.BackupProblem{{Kind: Overdue, Shard: shard, Cause: fmt.Sprint(shard)}},
			Backups:        &clusterpb.BackupStatus{Latest: &metapb.ShardBackup{FinishedUnixMicros: int64(shard)}},
		})
	}
	if s.Count(Overdue) != 3 || s.Count(Failed) != 0 || s.Problems[0].Cause != "3" || s.LastBackupMicros != 3 {
		t.Errorf("got %v, want three overdue shards, with the cause and the time of shard 3", s)
	}
}

func TestSummaryHasWindowThatAllLeadersShare(t *testing.T) {
	leader := func(from, until int64) *clusterpb.CopyStatus {
		return &clusterpb.CopyStatus{Serves: true, Backups: &clusterpb.BackupStatus{
			Latest:                    &metapb.ShardBackup{FinishedUnixMicros: from},
			RestorableFromUnixMicros:  from,
			RestorableUntilUnixMicros: until,
		}}
	}
	for name, tc := range map[string]struct {
		other       *clusterpb.CopyStatus
		from, until int64
	}{
		"follower":   {&clusterpb.CopyStatus{}, 2, 5},
		"overlap":    {leader(3, 9), 3, 5},
		"no overlap": {leader(6, 9), 0, 0},
		"no backup":  {&clusterpb.CopyStatus{Serves: true}, 0, 0},
	} {
		var s Summary
		s.Add(tc.other)
		s.Add(leader(2, 5))
		if from, until := s.Window(); from != tc.from || until != tc.until {
			t.Errorf("%s: got [%d, %d], want [%d, %d]", name, from, until, tc.from, tc.until)
		}
	}
}

func TestDamagedBackupCountsForNothing(t *testing.T) {
	l := newLeader(nil)
	l.store(sunday.Add(-day), false /* incremental */)
	job := l.Request(l.now, Job{})
	l.now = job.Since
	l.list()
	l.store(l.Start(l.now).Since, false /* incremental */)
	l.repository[1].Name = "b"
	l.repository[1].Damaged = true
	l.now = l.now.Add(time.Hour)
	l.list()
	if b, cause := l.OnFinished(l.now, "" /* cause */); b != nil || !strings.Contains(cause, "backup b is damaged") {
		t.Errorf("got the backup %v and the cause %q, want a failure", b, cause)
	}
	l.failOver(nil)
	l.list()
	if got := l.Problems(l.now); len(got) != 1 || got[0].Kind != Damaged || l.Status(nil).Latest != l.repository[0] {
		t.Errorf("after a failover: got the problems %v and the status %v", got, l.Status(nil))
	}
	l.store(l.now, false /* incremental */)
	l.list()
	if got := l.Problems(l.now); len(got) > 0 {
		t.Errorf("after an intact backup: got the problems %v", got)
	}
}
