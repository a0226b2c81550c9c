package story

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
)

// This file has the causes that take no more than a few events to recognize.

// takeDrill takes the results of drills. It precedes takeCause, because a drill asks for transfers.
func (f *folder) takeDrill(e *clusterpb.Event) bool {
	if e.Detail != clusterpb.Detail_DETAIL_DRILL_PASSED && e.Detail != clusterpb.Detail_DETAIL_DRILL_FAILED {
		return false
	}
	d := f.newDraft(func(*draft) Story {
		failed := e.Detail == clusterpb.Detail_DETAIL_DRILL_FAILED
		return Story{Topic: TopicOperation, Text: partOf(e).String() + ": " + e.Message, Warning: failed}
	})
	d.add(e)
	if s := (subject{aspect: drillOf, part: partOf(e)}); f.claimant(e.UnixMicros-e.DurationMicros+skew, s) == nil {
		f.claim(s, around(e, skew), d) // for the first part, which is the switchover
	}
	return true
}

func (f *folder) takeCause(e *clusterpb.Event) bool {
	switch {
	case e.Detail == clusterpb.Detail_DETAIL_JOINED:
		d := f.batch(subject{aspect: similarEvents, text: "joins"}, e, settling, func(d *draft) Story {
			joined := recorders(d.with(clusterpb.Detail_DETAIL_JOINED))
			incomplete := len(joined) > maxNamedNodes && f.mayLack(d.span(), anyNode)
			text := atLeast(incomplete) + f.nameNodes(joined) + " joined the cluster"
			return Story{Topic: TopicNode, Text: text, Incomplete: incomplete}
		})
		f.claim(subject{aspect: joinOf, node: e.NodeId}, period{e.UnixMicros - aftermath, e.UnixMicros + settling}, d)
		f.claim(subject{aspect: startOf, node: e.NodeId}, around(e, aftermath), d)
	case e.Detail == clusterpb.Detail_DETAIL_CREATED:
		d := f.newDraft(func(d *draft) Story { return f.tellCreation(d, e) })
		d.add(e)
		f.claim(subject{aspect: groupCreation, text: e.Group}, period{e.UnixMicros - aftermath, forever}, d)
	case e.Detail == clusterpb.Detail_DETAIL_TRANSFERRED:
		f.takeTransfer(e)
	case e.Kind == clusterpb.Kind_KIND_SHARD_SPLIT, e.Kind == clusterpb.Kind_KIND_SHARD_MERGED:
		f.takeReshard(e)
	case e.Kind == clusterpb.Kind_KIND_BACKUP && e.Detail != clusterpb.Detail_DETAIL_UNSPECIFIED:
		f.takeBackup(e)
	case e.Kind == clusterpb.Kind_KIND_AGENT_DETACHED, e.Kind == clusterpb.Kind_KIND_AGENT_ATTACHED,
		e.Detail == clusterpb.Detail_DETAIL_COPY_STOPPED:
		f.takeServer(e)
	default:
		return false
	}
	return true
}

func (f *folder) tellCreation(d *draft, created *clusterpb.Event) Story {
	s := Story{Topic: TopicShards, Text: "created the keyspace " + created.Group}
	if created.ShardCount == 0 {
		return s
	}
	s.Text = fmt.Sprintf("created the group %s with %s", created.Group, count(int(created.ShardCount), "shard"))
	led := countParts(d.with(clusterpb.Detail_DETAIL_FIRST_LEADER))
	if led >= int(created.ShardCount) {
		s.Text += prefixed(" in ", duration(d.last-created.UnixMicros+created.DurationMicros))
		return s
	}
	s.Incomplete = f.mayLack(d.span().widen(skew), anyNode)
	if !s.Incomplete {
		s.Text += fmt.Sprintf("; %d of them got a %s", led, f.leaderTerm(d.steps))
	}
	return s
}

func (f *folder) takeTransfer(e *clusterpb.Event) {
	d := f.claimant(e.UnixMicros, subject{aspect: drillOf, part: partOf(e)})
	if d == nil {
		d = f.newDraft(func(d *draft) Story {
			return Story{Topic: TopicLeaders, Text: fmt.Sprintf("moved the %s of %s from %s to %s on request%s",
				f.leaderTerm(d.steps), partOf(e), nodeName(e.NodeId), nodeName(e.PeerNodeId),
				prefixed(" in ", duration(e.DurationMicros)))}
		})
	}
	d.add(e)
	f.claim(subject{aspect: handOverOf, part: partOf(e), node: e.PeerNodeId}, around(e, skew), d)
}

func (f *folder) takeReshard(e *clusterpb.Event) {
	key := subject{aspect: similarEvents, text: e.Kind.String() + e.Group}
	d := f.batch(key, e, aftermath, func(d *draft) Story {
		cuts := take(d.steps, func(step *clusterpb.Event) bool { return step.Kind != e.Kind })
		latest := cuts[len(cuts)-1]
		s := Story{Topic: TopicShards, Text: partOf(latest).String() + ": " + latest.Message}
		if len(cuts) > 1 {
			noun := "split"
			if e.Kind == clusterpb.Kind_KIND_SHARD_MERGED {
				noun = "merge"
			}
			s.Incomplete = f.mayLack(d.span(), anyNode)
			s.Text = fmt.Sprintf("%s%s in %s; the latest: %s",
				atLeast(s.Incomplete), count(len(cuts), noun), e.Group, s.Text)
		}
		return s
	})
	for _, id := range append([]uint32{e.GetShard()}, e.RelatedShards...) {
		for _, a := range []aspect{firstLeaderOf, deletionOf} {
			f.claim(subject{aspect: a, part: part{group: e.Group, shard: id}}, around(e, aftermath), d)
		}
	}
	// A merge first brings the leaders of its shards together.
	for _, id := range e.RelatedShards {
		s := subject{aspect: handOverOf, part: part{group: e.Group, shard: id}, node: e.NodeId}
		f.claim(s, period{e.UnixMicros - aftermath, e.UnixMicros}, d)
	}
}

// takeBackup keeps the end of a backup with its beginning, however long it takes.
func (f *folder) takeBackup(e *clusterpb.Event) {
	ofShard := subject{aspect: backupsOf, part: partOf(e), node: e.NodeId}
	if d := f.batches[ofShard]; d != nil && e.Detail != clusterpb.Detail_DETAIL_BEGUN {
		d.add(e)
		return
	}
	f.batches[ofShard] = f.batch(subject{aspect: backupsOf, text: e.Group}, e, aftermath, f.tellBackups)
}

func (f *folder) tellBackups(d *draft) Story {
	latest := map[part]*clusterpb.Event{}
	for _, e := range d.steps {
		latest[partOf(e)] = e
	}
	var t tally
	for _, e := range latest {
		wasCut := func(o *outage) bool {
			return o.last > e.UnixMicros && (o.ongoing || o.seen[clusterpb.Detail_DETAIL_RESTARTED])
		}
		switch {
		case e.Detail == clusterpb.Detail_DETAIL_DONE:
			t.done++
		case e.Detail != clusterpb.Detail_DETAIL_BEGUN:
		case slices.ContainsFunc(f.outages[e.NodeId], wasCut):
			t.unknown++
		default:
			t.running++
		}
	}
	last, failures := d.steps[len(d.steps)-1], d.with(clusterpb.Detail_DETAIL_FAILED)
	s := Story{Topic: TopicBackup, Ongoing: t.running > 0, Warning: len(failures)+t.unknown > 0}
	if len(latest) == 1 && len(d.steps) <= 2 {
		s.Text = partOf(last).String() + ": " + last.Message
		if t.unknown > 0 {
			s.Text += "; its outcome is unknown"
		} else if last.Detail != clusterpb.Detail_DETAIL_BEGUN {
			s.Text += prefixed(", after ", duration(last.DurationMicros))
		}
		return s
	}
	s.Incomplete = f.mayLack(d.span(), anyNode)
	if s.Ongoing || t.done == 0 {
		s.Text = fmt.Sprintf("backing up %s: %s%d done", last.Group, atLeast(s.Incomplete), t.done)
	} else {
		s.Text = fmt.Sprintf("backed up %s%s of %s", atLeast(s.Incomplete), count(t.done, "shard"), last.Group)
		if !s.Incomplete && t.unknown == 0 {
			s.Text += prefixed(" in ", duration(d.last-d.span().from))
		}
	}
	s.Text += t.remainder()
	if len(failures) > 0 {
		s.Text += fmt.Sprintf("; %s failed, such as %s: %s",
			count(len(failures), "attempt"), partOf(failures[0]), failures[0].Message)
	}
	return s
}

// takeServer takes an event about the database of a group on a node that keeps running.
func (f *folder) takeServer(e *clusterpb.Event) {
	key := subject{aspect: serverOn, node: e.NodeId, text: e.Group}
	const attached, detached = clusterpb.Kind_KIND_AGENT_ATTACHED, clusterpb.Kind_KIND_AGENT_DETACHED
	d := f.batches[key]
	switch {
	case d != nil && d.steps[len(d.steps)-1].Kind == detached:
		d.add(e) // however long the agent was away
	case d != nil && d.hasOnly(attached) && e.Kind != attached: // a failure does not begin with the agent's start
		delete(f.batches, key)
		fallthrough
	default:
		d = f.batch(key, e, aftermath, f.tellServer)
	}
	if e.Kind != clusterpb.Kind_KIND_AGENT_ATTACHED {
		f.claim(key, around(e, aftermath), d)
	}
}

func (f *folder) tellServer(d *draft) Story {
	var detached, attached *clusterpb.Event // the first loss of the agent, and its final return
	for _, e := range d.steps {
		switch {
		case e.Kind == clusterpb.Kind_KIND_AGENT_ATTACHED:
			attached = e
		case e.Kind == clusterpb.Kind_KIND_AGENT_DETACHED && detached == nil:
			detached, attached = e, nil
		case e.Kind == clusterpb.Kind_KIND_AGENT_DETACHED:
			attached = nil
		}
	}
	stopped, failovers := d.with(clusterpb.Detail_DETAIL_COPY_STOPPED), d.failovers()
	s := Story{Topic: TopicProblem, Warning: true, Incomplete: f.mayLack(d.span(), anyNode)}
	cause := detached
	switch {
	case len(stopped) > 0 && (detached == nil || stopped[0].UnixMicros < detached.UnixMicros):
		cause = stopped[0]
		s.Text = fmt.Sprintf("%s stopped on %s (%s)", nameParts(stopped, false), nodeName(cause.NodeId), cause.Message)
	case detached == nil:
		return Story{}
	case attached != nil && d.hasOnly(clusterpb.Kind_KIND_AGENT_DETACHED, clusterpb.Kind_KIND_AGENT_ATTACHED) &&
		f.claimant(attached.UnixMicros, subject{aspect: startOf, node: attached.NodeId}) != nil:
		return Story{} // the node has started before its agent
	default:
		s.Text = fmt.Sprintf("%s lost the agent of %s (%s)", nodeName(cause.NodeId), cause.Group, cause.Message)
	}
	if handOvers := d.with(clusterpb.Detail_DETAIL_HANDED_OVER); len(handOvers) > 0 {
		s.Text += "; it handed over " + nameParts(handOvers, s.Incomplete)
	}
	if len(failovers) > 0 {
		s.Text += "; " + f.newLeaders(failovers, s.Incomplete)
		if later := duration(failovers[len(failovers)-1].UnixMicros - cause.UnixMicros); later != "" && !s.Incomplete {
			s.Text += " " + later + " later"
		}
	}
	s.Ongoing = detached != nil && attached == nil && !f.isGone(detached.NodeId)
	if detached != nil && attached != nil {
		s.Text += "; the agent was back" + prefixed(" after ", duration(attached.UnixMicros-detached.UnixMicros))
	}
	return s
}
