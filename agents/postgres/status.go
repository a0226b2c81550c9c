package postgres

import (
	"cmp"
	"maps"
	"slices"

	"github.com/cairndb/cairn/shard"
)

// status describes the copy, except for its archive. It does not touch a disk that hangs, because Cairn learns of a failure only from here.
func (in *instance) status() shard.Status {
	s, o := in.state.Load(), in.observed.load()
	st := o.Status
	st.ID, st.Database = in.id, "postgres"
	st.UpstreamShutDown = o.shutDownAt != 0 && o.shutDownAt == st.Held.Position.Offset
	st.Followers = markStalled(st.Followers, o.stalled)
	st.Held.Whole, st.Held.Missing = s.Phase == whole, s.Phase == absent || s.Phase == lost
	diskAnswers := in.disks.check() == nil
	st.Held.Missing = st.Held.Missing || diskAnswers && in.dirs.dataIsGone()
	if st.SetAside != "" && (!diskAnswers || !exists(o.setAsideDir)) {
		st.SetAside = ""
	}
	hungDisk := in.disks.warning()
	for _, text := range []string{hungDisk, o.logins.warning} {
		if text != "" {
			st.Warnings, st.AtRisk = append(st.Warnings, text), true
		}
	}
	if o.logins.refusesAll {
		st.Obstacle = cmp.Or(st.Obstacle, o.logins.warning)
	}
	st.Obstacle = cmp.Or(hungDisk, st.Obstacle)
	texts := in.warnings.byTopic()
	for _, t := range slices.Sorted(maps.Keys(texts)) {
		st.Warnings = append(st.Warnings, texts[t])
		// On a primary, topicSlots reports slots that are already lost, which is no risk for the next failover.
		st.AtRisk = st.AtRisk || slices.Contains(riskTopics, t) || t == topicSlots && !s.Primary && s.Phase == whole
	}
	st.AtRisk = st.AtRisk && !in.isObserver() // no failover involves an observer
	return st
}
