package console

import (
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/meta/story"
)

// storyEntry is one cause with its consequences: see story.Story.
type storyEntry struct {
	Time    int64  `json:"time"` // of the first step; 0: a present problem, which has none
	Topic   string `json:"topic"`
	Text    string `json:"text"`
	Ongoing bool   `json:"ongoing,omitempty"`
	Warning bool   `json:"warning,omitempty"`

	Steps     []event `json:"steps,omitempty"` // the first and the last ones, at most maxSteps
	StepCount int     `json:"stepCount"`
}

// stories folds the events of the surveys. It lives only while a page is open.
type stories struct {
	log     story.Log
	entries map[string]storyEntry // by ID
}

// update adds the events of a survey, and forgets those that are older than the history.
func (s *stories) update(v *survey) {
	s.log.Add(v.began.UnixMicro(), v.responses...)
	s.log.Forget(v.began.Add(-historySpan).UnixMicro())
	all, _ := s.log.Tell(v.present)
	s.entries = map[string]storyEntry{}
	for i, st := range all {
		if i >= len(all)-maxStories || st.Ongoing {
			s.entries[st.ID] = newStoryEntry(&st)
		}
	}
}

func newStoryEntry(st *story.Story) storyEntry {
	entry := storyEntry{
		Time:      time.UnixMicro(st.Start()).UnixMilli(),
		Topic:     string(st.Topic),
		Text:      st.Text,
		Ongoing:   st.Ongoing,
		Warning:   st.Warning,
		StepCount: len(st.Steps),
	}
	steps := st.Steps
	if len(steps) > maxSteps {
		steps = slices.Concat(steps[:maxSteps/2], steps[len(steps)-maxSteps/2:])
	}
	for _, e := range steps {
		entry.Steps = append(entry.Steps, newEvent(e))
	}
	return entry
}

func newEvent(e *clusterpb.Event) event {
	text := e.Message
	if e.Caller != "" {
		text = fmt.Sprint(e.Caller, ": ", text)
	}
	return event{
		ID:    story.EventID(e),
		Time:  e.UnixMicros / 1000,
		Node:  e.NodeId,
		Kind:  enumName("KIND_", e.Kind),
		Group: e.Group,
		Shard: e.Shard,
		Range: e.RangeId,
		Peer:  e.PeerNodeId,
		Text:  text,

		Operation: e.OperationId,
		Related:   e.RelatedShards,
	}
}
