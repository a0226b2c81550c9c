package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/term"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/story"
	"github.com/cairndb/cairn/node/events"
)

const (
	// presentInterval is how often --follow asks for the status while no events arrive. A status is expensive.
	presentInterval = 5 * time.Second
	// operationsTimeout limits the request for operations, which hangs without a quorum.
	operationsTimeout = 2 * time.Second
	// settleTime is how long --follow waits before it prints that a story has ended. A consequence may be recorded just
	// before its cause, and a scheduler pauses between its moves.
	settleTime = 2 * time.Second
)

// storyView is the output for a story. Scripts rely on its JSON: fields may only be added.
type storyView struct {
	ID         string      `json:"id"`
	Time       string      `json:"time,omitempty"`     // of the first step; empty for a present problem
	EndTime    string      `json:"end_time,omitempty"` // of the latest step
	Topic      string      `json:"topic"`
	Message    string      `json:"message"`
	Ongoing    bool        `json:"ongoing"`
	Warning    bool        `json:"warning"`
	Incomplete bool        `json:"incomplete"`
	StepCount  int         `json:"step_count"`
	Steps      []eventView `json:"steps,omitempty"` // only with --steps
}

// storyFeed shows one line for each cause. It reads all events, because a filter must select stories, not change them.
type storyFeed struct {
	client    clusterpb.ClusterClient
	stderr    io.Writer
	filter    *clusterpb.Filter
	limit     int // 0: none
	withSteps bool
	// screen is the terminal on which the lines of ongoing stories are rewritten. If it is nil, a story that changes
	// gets another line.
	screen *os.File

	log       story.Log
	after     map[uint64]uint64
	present   story.Present
	presentAt time.Time

	shown     map[string]shownStory    // by the ID of a step or, for a present problem, of the story
	unsettled map[shownStory]time.Time // the changes that wait for settleTime, and when they were first seen
	polls     int
	liveLines []string // at the end of the screen, to be erased
	liveRows  int      // the rows that they take
}

// line is a story with the steps to print.
type line struct {
	id    string
	story *story.Story
	steps []*clusterpb.Event
}

// shownStory is the state in which a story was last printed for good.
type shownStory struct {
	id, text string
	ongoing  bool
}

func (s *storyFeed) read(ctx context.Context) (*clusterpb.ListEventsResponse, error) {
	began := time.Now()
	var asking sync.WaitGroup
	isDue := began.Sub(s.presentAt) >= presentInterval
	if isDue { // both requests may wait for a silent node
		asking.Go(func() { s.readPresent(ctx) })
	}
	resp, err := s.readPages(ctx)
	asking.Wait()
	if err != nil {
		return nil, err
	}
	if !isDue && len(resp.Events) > 0 {
		s.readPresent(ctx)
	}
	s.log.Add(began.UnixMicro(), resp)
	s.after = resp.Next
	return resp, nil
}

// readPages reads the new events, from the latest backwards, until it has all or as many as the log holds.
func (s *storyFeed) readPages(ctx context.Context) (*clusterpb.ListEventsResponse, error) {
	all, err := listEvents(ctx, s.client, &clusterpb.ListEventsRequest{After: s.after})
	for err == nil && all.Omitted > 0 && len(all.Events) < story.MaxEvents {
		until := &clusterpb.Filter{UntilUnixMicros: all.Events[0].UnixMicros}
		page, err := listEvents(ctx, s.client, &clusterpb.ListEventsRequest{After: s.after, Filter: until})
		if err != nil || len(page.Events) == 0 || !slices.Equal(page.Unreachable, all.Unreachable) {
			break // all.Omitted tells the log that the earlier events are missing
		}
		all.Events, all.Omitted = append(page.Events, all.Events...), page.Omitted
	}
	return all, err
}

// readPresent reads the status and the operations. If a request fails, the stories say less.
func (s *storyFeed) readPresent(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, cli.StatusTimeout)
	defer cancel()
	s.present.Status, _ = s.client.Status(ctx, &clusterpb.StatusRequest{Problems: true})
	s.presentAt = time.Now()
	if slices.ContainsFunc(s.present.Status.GetDiagnosis().GetProblems(), func(p *clusterpb.Problem) bool {
		return p.Kind == clusterpb.ProblemKind_PROBLEM_KIND_NO_QUORUM
	}) {
		return
	}
	ctx, cancel = context.WithTimeout(ctx, operationsTimeout)
	defer cancel()
	if resp, err := s.client.ListOperations(ctx, &clusterpb.ListOperationsRequest{Ended: true}); err == nil {
		s.present.Operations = resp.Operations
	}
}

func (s *storyFeed) print(out printer, notices []string) error {
	stories, _ := s.log.Tell(s.present)
	stories = slices.DeleteFunc(stories, func(st story.Story) bool { return !s.selects(&st) })
	final, live := s.review(stories)
	if s.polls == 0 && s.limit > 0 && len(final) > s.limit {
		old, total := final[:len(final)-s.limit], len(final)
		old = slices.DeleteFunc(slices.Clone(old), func(l line) bool { return !l.story.Ongoing })
		final = append(old, final[total-s.limit:]...)
		if omitted := total - len(final); omitted > 0 {
			notices = append(notices, "omitted "+cli.Plural(omitted, "older line", "older lines")+": raise --limit")
		}
	}
	s.polls++
	var liveLines []string
	for _, st := range live {
		liveLines = append(liveLines, out.storyLine(st))
	}
	if len(final)+len(notices) == 0 && slices.Equal(liveLines, s.liveLines) {
		return nil
	}
	if s.liveRows > 0 {
		fmt.Fprintf(s.screen, "\x1b[%dA\x1b[J", s.liveRows) // move up, and erase the rest of the screen
	}
	printNotices(s.stderr, notices)
	for _, l := range final {
		if err := out.story(l); err != nil {
			return err
		}
	}
	s.printLive(liveLines)
	return nil
}

// review returns the lines to print for good, and the stories to show on the screen until they have ended.
func (s *storyFeed) review(stories []story.Story) (final []line, live []*story.Story) {
	before, unsettled := s.shown, s.unsettled
	s.shown, s.unsettled = map[string]shownStory{}, map[shownStory]time.Time{}
	for i := range stories {
		st := &stories[i]
		last := lastShown(before, st)
		next, steps := shownStory{id: last.id, text: st.Text, ongoing: st.Ongoing}, s.newSteps(before, st)
		hasChanged := next != last || len(steps) > 0
		since, ok := unsettled[next]
		if !ok {
			since = time.Now()
		}
		mustSettle := !st.Ongoing && s.polls > 0 && time.Since(since) < settleTime
		if hasChanged && (mustSettle || st.Ongoing && s.screen != nil) {
			s.unsettled[next] = since
			if s.screen != nil {
				live = append(live, st)
			}
			for _, key := range keysOf(st) {
				if was, ok := before[key]; ok {
					s.shown[key] = was
				}
			}
			continue
		}
		if hasChanged {
			final = append(final, line{last.id, st, steps})
		}
		for _, key := range keysOf(st) {
			s.shown[key] = next
		}
	}
	for _, id := range slices.Sorted(maps.Keys(before)) { // the end of a present problem leaves no event
		if _, lasts := s.shown[id]; !lasts && story.IsProblemID(id) {
			ended := &story.Story{Topic: story.TopicProblem, Text: "no longer reported: " + before[id].text}
			final = append(final, line{id: id, story: ended})
		}
	}
	return final, live
}

func keysOf(st *story.Story) []string {
	keys := []string{st.ID}
	for _, e := range st.Steps {
		keys = append(keys, story.EventID(e))
	}
	return keys
}

func (*storyFeed) howToSeeOmitted() string {
	return "add --all and a filter, such as --kind possible-loss"
}

// selects reports whether a story passes the filter. It does so if one of its steps does. A present problem always
// passes, and --since passes every story that has not ended.
func (s *storyFeed) selects(st *story.Story) bool {
	filter := proto.CloneOf(s.filter)
	filter.SinceUnixMicros = 0
	matches := func(e *clusterpb.Event) bool { return events.Matches(filter, e) }
	return len(st.Steps) == 0 ||
		(st.Ongoing || st.End() >= s.filter.SinceUnixMicros) && slices.ContainsFunc(st.Steps, matches)
}

// lastShown finds a story by any of its steps. Its ID changes if a node returns whose log has an earlier step.
func lastShown(shown map[string]shownStory, st *story.Story) shownStory {
	for _, key := range keysOf(st) {
		if last, ok := shown[key]; ok {
			return last
		}
	}
	return shownStory{id: st.ID}
}

// newSteps returns the steps that --steps has yet to print. It omits those of other shards, but keeps the cause.
func (s *storyFeed) newSteps(shown map[string]shownStory, st *story.Story) (steps []*clusterpb.Event) {
	if !s.withSteps {
		return nil
	}
	filter := &clusterpb.Filter{Group: s.filter.Group, Shard: s.filter.Shard}
	for _, e := range st.Steps {
		if _, ok := shown[story.EventID(e)]; !ok && (e.Shard == nil || events.Matches(filter, e)) {
			steps = append(steps, e)
		}
	}
	return steps
}

// printLive prints the lines that the next call of print erases. They must fit on the screen, or it could not.
func (s *storyFeed) printLive(lines []string) {
	s.liveLines, s.liveRows = lines, 0
	if len(lines) == 0 {
		return
	}
	width, height, err := term.GetSize(int(s.screen.Fd()))
	if err != nil || width == 0 {
		width, height = 80, 24
	}
	for _, line := range lines {
		rows := (len([]rune(line)) + width - 1) / width
		if s.liveRows+rows >= height-1 {
			fmt.Fprintln(s.screen, "…")
			s.liveRows++
			return
		}
		fmt.Fprintln(s.screen, line)
		s.liveRows += rows
	}
}

func (p printer) storyLine(st *story.Story) string {
	at := "now"
	if len(st.Steps) > 0 {
		at = eventTime(st.Start())
	}
	return fmt.Sprintf("%-*s  %s", len(eventTime(0)), at, oneLine(p.nodes.WithNames(st.Text)))
}

func (p printer) story(l line) error {
	st, steps := l.story, l.steps
	if !p.JSON {
		if _, err := fmt.Fprintln(p.Writer, p.storyLine(st)); err != nil {
			return err
		}
		rows := p.eventRows(steps)
		for _, row := range rows {
			row[0] = strings.Repeat(" ", 4) + row[0]
		}
		return p.Rows(nil, rows)
	}
	v := storyView{
		ID:         l.id,
		Topic:      string(st.Topic),
		Message:    p.nodes.WithNames(st.Text),
		Ongoing:    st.Ongoing,
		Warning:    st.Warning,
		Incomplete: st.Incomplete,
		StepCount:  len(st.Steps),
	}
	if len(st.Steps) > 0 {
		v.Time, v.EndTime = eventTime(st.Start()), eventTime(st.End())
	}
	for _, e := range steps {
		v.Steps = append(v.Steps, p.eventView(e))
	}
	return json.NewEncoder(p.Writer).Encode(v)
}
