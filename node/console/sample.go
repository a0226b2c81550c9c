package console

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"reflect"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/diagnosis"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/meta/story"
	"github.com/cairndb/cairn/node/inspect"
	"github.com/cairndb/cairn/node/recorder"
)

// sample holds one view of the cluster, and the inputs from which it is built.
type sample struct {
	now      time.Time
	self     uint64
	previous view
	members  *clusterpb.ListNodesResponse
	supports []*clusterpb.SupportEntry // the support between this node and its peers
	leaderOf func(base.RangeID) base.NodeID
	survey   *survey

	view           view
	nodes          map[uint64]nodeEntry
	inferred       []*clusterpb.Problem // from heartbeats and records alone
	maxGroupShards uint32
}

// sampler is the state of the goroutine that samples the cluster.
type sampler struct {
	*Console
	historyFile historyFile
	last        *sample
	records     *diagnosis.Records // nil: not read
	rangeCount  int                // number of ranges in the last records that were read
	staleSince  int64

	nodesMeasured, rangesMeasured time.Time

	stories     stories
	survey      *survey
	lastSurvey  time.Time         // start of the last survey
	viewChanged bool              // the view has changed since then
	cursors     map[uint64]uint64 // by node: the position of the last event that was read
}

// run samples until the console stops. A survey runs in another goroutine, because it waits for nodes that are down.
func (s *sampler) run(ctx context.Context) {
	s.historyFile.file = recorder.Open(recorder.Config{
		Path:     s.cfg.Path,
		MaxBytes: historyFileBytes,
		Logger:   s.cfg.Logger,
	})
	defer s.historyFile.file.Close()
	s.historyFile.restore(s.history, s.now())
	timer := time.NewTimer(idleInterval)
	defer timer.Stop()
	surveys, surveying := make(chan *survey, 1), false
	for {
		var f frame
		select {
		case <-timer.C:
		case <-s.opened:
		case s.survey = <-surveys:
			surveying, s.cursors, f.Events, f.Omitted = false, s.survey.next, s.survey.events, s.survey.omitted
			s.stories.update(s.survey)
			s.survey.responses, s.survey.present = nil, story.Present{}
		case <-ctx.Done():
			return
		}
		open := s.hasViewers()
		s.publish(f, s.takeSample(ctx, open))
		if !open {
			timer.Reset(s.idleInterval())
			continue
		}
		timer.Reset(sampleInterval + time.Duration(s.rangeCount)*samplePerRange)
		if !surveying && s.surveyDue() {
			q := s.nextSurveyRequest()
			surveying = true
			inferred, began, cursors := s.last.inferred, s.now(), s.cursors
			s.running.Go(func() {
				result := newSurvey(s.cfg.Inspector.Inspect(ctx, q), cursors)
				result.inferredBefore, result.began = inferred, began
				surveys <- result
			})
		}
	}
}

func (s *sampler) idleInterval() time.Duration {
	if s.records == nil {
		return idleInterval
	}
	return idleInterval + time.Duration(s.rangeCount)*idlePerRange
}

// takeSample builds the current view. Unless a page is open, it sends nothing to other nodes.
func (s *sampler) takeSample(ctx context.Context, open bool) *sample {
	if !open {
		s.survey, s.stories = &survey{}, stories{}
	}
	s.readRecords(ctx, open)
	x := &sample{
		now:      s.now(),
		self:     uint64(s.cfg.Node),
		previous: s.last.view,
		members:  s.cfg.Inspector.Members(),
		supports: s.cfg.Store.SupportEntries(),
		survey:   s.survey,
		view:     make(view, len(s.last.view)),
		nodes:    map[uint64]nodeEntry{},
		leaderOf: func(id base.RangeID) base.NodeID {
			st, _ := s.cfg.Store.State(id)
			return st.LeaderNode
		},
	}
	x.addNodes(markIfDue(&s.nodesMeasured, x.now, time.Duration(len(x.members.Nodes))*measurePerNode))
	cluster := clusterEntry{
		Self:       x.self,
		Reporter:   x.members.ToldBy,
		StaleSince: s.staleSince,
		Partial:    s.records == nil,
		Surveyed:   s.survey.nodes != nil,
	}
	isDown := func(node uint64) bool { return x.nodes[node].Down }
	inferred, judge := diagnosis.Infer(x.members, *cmp.Or(s.records, &diagnosis.Records{}), isDown)
	if r := s.records; r != nil {
		cluster.FailedAfterMillis = policy.Cluster(policy.Of(r.Policies, 0 /* ks: the whole cluster */)).
			Cluster.FailedAfterMillis
		x.addRanges(r, judge, markIfDue(&s.rangesMeasured, x.now, time.Duration(s.rangeCount)*measurePerRange))
		x.addOperations(r, s.cfg.Targets().GetRollouts())
	}
	cluster.Problems = x.addProblems(inferred)
	x.view["cluster"] = cluster
	for id, entry := range s.stories.entries {
		x.view["story/"+id] = entry
	}
	return x
}

func (s *sampler) readRecords(ctx context.Context, open bool) {
	var r *diagnosis.Records
	err := inspect.ErrCostly
	if open {
		r, err = s.cfg.Inspector.ReadRecords(ctx)
	} else if s.rangeCount <= inspect.MaxLocalRanges {
		r, err = s.cfg.Inspector.ReadLocalRecords(ctx)
	}
	switch {
	case err == nil:
		s.records, s.rangeCount, s.staleSince = r, len(r.Ranges), 0
	case errors.Is(err, inspect.ErrCostly):
		s.records, s.staleSince = nil, 0
		if errors.Is(err, inspect.ErrTooManyRanges) {
			s.rangeCount = inspect.MaxLocalRanges + 1
		}
	case s.staleSince == 0:
		s.staleSince = s.now().UnixMilli()
		s.cfg.Logger.Debug("cannot read the records for the console", "error", err)
	}
}

// markIfDue reports whether max(interval, measureInterval) has passed since *last. If so, it sets *last to now.
func markIfDue(last *time.Time, now time.Time, interval time.Duration) bool {
	if now.Sub(*last).Abs() < max(interval, measureInterval) { // the clock may have been set back
		return false
	}
	*last = now
	return true
}

// publish completes a frame with the changes of the view, and adds it to the history unless it is empty.
func (s *sampler) publish(f frame, x *sample) {
	f.Time, f.Whole, f.Set = x.now.UnixMilli(), s.historyFile.wholeDue(x.now), map[string]json.RawMessage{}
	for name, entry := range x.view {
		if f.Whole || !reflect.DeepEqual(entry, x.previous[name]) {
			f.Set[name] = encode(entry)
			s.viewChanged = s.viewChanged || !strings.HasPrefix(name, "load/") && !strings.HasPrefix(name, "usage/")
		}
	}
	for name := range x.previous {
		if x.view[name] == nil {
			f.Set[name] = nil
		}
	}
	x.previous, s.last = nil, x
	if len(f.Set)+len(f.Events) > 0 {
		s.history.add(s.historyFile.append(f))
	}
}

func (s *sampler) surveyDue() bool {
	interval := surveyInterval + time.Duration(len(s.last.nodes))*surveyPerNode +
		time.Duration(min(s.rangeCount, maxSurveyedRanges))*surveyPerRange
	if !s.viewChanged && s.survey.nodes != nil {
		interval *= calmSurveyFactor
	}
	return time.Since(s.lastSurvey) >= interval
}

// nextSurveyRequest returns the request for the next survey.
func (s *sampler) nextSurveyRequest() inspect.Request {
	s.lastSurvey, s.viewChanged = time.Now(), false
	since := &clusterpb.Filter{SinceUnixMicros: s.now().Add(-historySpan).UnixMicro()}
	limit := max(maxEvents, story.MaxEvents/max(1, len(s.last.nodes)))
	q := inspect.Request{
		Problems: true,
		Replicas: s.rangeCount <= maxSurveyedRanges,
		Events:   &clusterpb.ListEventsRequest{Filter: since, After: s.cursors, Limit: uint32(limit)},
	}
	if s.stories.entries == nil { // a page has just been opened, and its stories need the earlier events too
		q.Events.After = nil
	}
	if q.Replicas {
		q.Shards = s.last.maxGroupShards
	}
	if s.staleSince == 0 { // otherwise the inspection tries to read the records, and reports if it cannot
		q.Records = s.records
	}
	return q
}
