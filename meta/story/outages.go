package story

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/liveness"
)

// outage is one absence of a node, as the node itself and the others have noticed it.
type outage struct {
	node    uint64
	signs   []*clusterpb.Event
	seen    map[clusterpb.Detail]bool
	start   int64 // the earliest time at which the node is known to have been away
	last    int64 // time of the latest sign
	back    int64 // when it returned; 0: no event says so
	ongoing bool
}

// takeOutages takes the signs that nodes have left and returned.
func (f *folder) takeOutages(events []*clusterpb.Event) (rest []*clusterpb.Event) {
	rest = take(events, f.takeSign)
	var certain, doubtful []*outage
	for _, node := range slices.Sorted(maps.Keys(f.outages)) {
		all := f.outages[node]
		latest := all[len(all)-1]
		latest.ongoing = f.isDeclaredDown(node) || latest.back == 0 && f.isUnreachable(node)
		for _, o := range all {
			if o.ongoing || o.isCertain() {
				certain = append(certain, o)
			} else {
				doubtful = append(doubtful, o)
			}
		}
	}
	f.findUnread()
	slices.SortStableFunc(certain, func(a, b *outage) int { return cmp.Compare(a.start, b.start) })
	for len(certain) > 0 {
		zone, together := f.zoneOutage(certain)
		f.addOutages(zone, together)
		certain = slices.DeleteFunc(certain, func(o *outage) bool { return slices.Contains(together, o) })
	}
	for _, o := range doubtful {
		for _, e := range o.signs {
			f.doubtfulSigns[e] = true
		}
		rest = append(rest, o.signs...)
	}
	slices.SortFunc(rest, compareEvents)
	return rest
}

func (f *folder) takeSign(e *clusterpb.Event) bool {
	node := e.PeerNodeId
	switch e.Detail {
	case clusterpb.Detail_DETAIL_STOPPING, clusterpb.Detail_DETAIL_RESTARTED, clusterpb.Detail_DETAIL_FENCED,
		clusterpb.Detail_DETAIL_RESUMED:
		node = e.NodeId
	case clusterpb.Detail_DETAIL_UNREACHABLE, clusterpb.Detail_DETAIL_REACHABLE, clusterpb.Detail_DETAIL_SUSPECT,
		clusterpb.Detail_DETAIL_CLEARED, clusterpb.Detail_DETAIL_PEER_SILENT, clusterpb.Detail_DETAIL_PEER_DOWN:
	default:
		return false
	}
	all := f.outages[node]
	if len(all) == 0 || !all[len(all)-1].includes(e) {
		all = append(all, &outage{node: node, seen: map[clusterpb.Detail]bool{}, start: e.UnixMicros})
		f.outages[node] = all
	}
	all[len(all)-1].add(e)
	return true
}

// includes reports whether the next sign of the node belongs to this outage.
func (o *outage) includes(e *clusterpb.Event) bool {
	isRecent := e.UnixMicros <= o.last+aftermath
	switch e.Detail {
	case clusterpb.Detail_DETAIL_REACHABLE, clusterpb.Detail_DETAIL_CLEARED, clusterpb.Detail_DETAIL_RESUMED:
		return true
	case clusterpb.Detail_DETAIL_RESTARTED:
		return !o.seen[e.Detail] && (isRecent || o.back == 0 && o.mayLast())
	case clusterpb.Detail_DETAIL_STOPPING:
		return false
	}
	if o.back == 0 {
		return isRecent || o.mayLast()
	}
	// Connections break again while a node returns. An election, or the cluster's verdict, may follow a quick return.
	return isRecent && e.UnixMicros-e.DurationMicros < o.back+settling
}

// mayLast reports whether the node has to be taken as absent until it is seen again. That is not so after a short
// silence, whose end no node records, or if only a link is broken.
func (o *outage) mayLast() bool {
	return o.seen[clusterpb.Detail_DETAIL_SUSPECT] || o.seen[clusterpb.Detail_DETAIL_STOPPING] ||
		o.seen[clusterpb.Detail_DETAIL_PEER_DOWN] || o.seen[clusterpb.Detail_DETAIL_FENCED] ||
		o.seen[clusterpb.Detail_DETAIL_UNREACHABLE] && o.seen[clusterpb.Detail_DETAIL_PEER_SILENT]
}

// isCertain reports whether more has happened than that connections broke. A node that is cut off loses its
// connections to all others, which are well.
func (o *outage) isCertain() bool {
	return o.mayLast() || o.seen[clusterpb.Detail_DETAIL_PEER_SILENT] || o.seen[clusterpb.Detail_DETAIL_RESTARTED]
}

func (o *outage) add(e *clusterpb.Event) {
	o.signs = append(o.signs, e)
	o.seen[e.Detail], o.last = true, e.UnixMicros
	o.start = min(o.start, e.UnixMicros-e.DurationMicros)
	switch e.Detail {
	case clusterpb.Detail_DETAIL_UNREACHABLE:
		o.back = 0
	case clusterpb.Detail_DETAIL_REACHABLE, clusterpb.Detail_DETAIL_CLEARED:
		o.back = cmp.Or(o.back, e.UnixMicros)
	case clusterpb.Detail_DETAIL_RESTARTED, clusterpb.Detail_DETAIL_RESUMED:
		o.back = e.UnixMicros
	}
}

func (o *outage) span() period {
	switch {
	case o.ongoing:
		return period{o.start, forever}
	case o.back != 0:
		return period{o.start, o.back}
	}
	return period{o.start, o.last}
}

// hasKnownStart reports whether a sign tells when the node left. The cluster's verdict comes too late for that.
func (o *outage) hasKnownStart() bool {
	return o.seen[clusterpb.Detail_DETAIL_STOPPING] || o.seen[clusterpb.Detail_DETAIL_UNREACHABLE] ||
		slices.ContainsFunc(o.signs, func(e *clusterpb.Event) bool { return e.DurationMicros > 0 })
}

func (f *folder) isUnreachable(node uint64) bool {
	return slices.Contains(f.log.unreachable, node) && !f.isGone(node)
}

func (f *folder) isGone(node uint64) bool {
	return liveness.IsFinal(f.nodes[node].GetNode().GetState())
}

func (f *folder) isDeclaredDown(node uint64) bool {
	state := f.nodes[node].GetNode().GetState()
	return state == metapb.NodeState_NODE_STATE_SUSPECT || state == metapb.NodeState_NODE_STATE_FAILED
}

// findUnread fills f.unread. A node records nothing of interest after the start of an outage from which it has not
// returned, unless the cluster still hears from it.
func (f *folder) findUnread() {
	nodes := slices.Clone(f.log.unreachable)
	for id := range f.nodes {
		if f.isGone(id) {
			nodes = append(nodes, id)
		}
	}
	for _, id := range nodes {
		unread := period{f.log.readUntil(id), forever}
		if f.isGone(id) {
			unread.until = f.nodes[id].Node.SinceUnixMicros
		}
		if all := f.outages[id]; len(all) > 0 && all[len(all)-1].back == 0 && all[len(all)-1].isCertain() {
			unread.until = min(unread.until, all[len(all)-1].start)
		}
		if unread.from <= unread.until {
			f.unread[id] = unread
		}
	}
}

// zoneOutage returns the first outage. If all other nodes of its zone left at about the same time, it also returns
// their outages, and the zone.
func (f *folder) zoneOutage(outages []*outage) (zone string, together []*outage) {
	first := outages[0]
	zone = f.zoneOf(first.node)
	members := 0
	for id := range f.nodes {
		if f.zoneOf(id) == zone && (!f.isGone(id) || f.nodes[id].Node.SinceUnixMicros > first.start) {
			members++
		}
	}
	for _, o := range outages {
		if o.start > min(first.start+aftermath, first.span().until) {
			break
		}
		isNew := !slices.ContainsFunc(together, func(other *outage) bool { return other.node == o.node })
		if isNew && f.zoneOf(o.node) == zone {
			together = append(together, o)
		}
	}
	if zone == "" || members < 2 || len(together) < members {
		return "", []*outage{first}
	}
	return zone, together
}

func (f *folder) zoneOf(node uint64) string {
	for _, tier := range f.nodes[node].GetNode().GetLocality() {
		if tier.Key == "zone" {
			return tier.Value
		}
	}
	return ""
}

// addOutages starts the story of a node or a zone. A restart that went as a rollout has planned is a step of that.
func (f *folder) addOutages(zone string, outages []*outage) {
	var own *draft
	for _, o := range outages {
		d := f.claimant(o.start, subject{aspect: restartOf, node: o.node})
		if d == nil || o.ongoing || slices.ContainsFunc(o.signs, isUsersFailover) {
			if own == nil {
				own = f.newDraft(func(d *draft) Story { return f.tellOutage(d, zone, outages) })
			}
			d = own
		}
		for _, e := range o.signs {
			d.add(e)
		}
		span := o.span()
		f.turns = append(f.turns, o.start, o.back)
		f.claim(subject{aspect: absenceOf, node: o.node}, period{span.from - skew, span.until + aftermath}, d)
		if o.back != 0 {
			f.claim(subject{aspect: startOf, node: o.node}, period{span.from, o.back + aftermath}, d)
		}
		switch {
		case o.seen[clusterpb.Detail_DETAIL_STOPPING]:
			f.claim(subject{aspect: handOverFrom, node: o.node}, span.widen(skew), d)
		case f.isUnreachable(o.node) && o.back == 0 && !o.seen[clusterpb.Detail_DETAIL_PEER_SILENT]:
			// Only the node's own log can tell whether it was asked to stop. Its hand-overs suggest it.
			f.claim(subject{aspect: handOverFrom, node: o.node}, period{o.start - aftermath, o.start + skew}, d)
		}
	}
}

// isUsersFailover reports whether an event is an unplanned change of the leader of the user's data.
func isUsersFailover(e *clusterpb.Event) bool {
	switch e.Detail {
	case clusterpb.Detail_DETAIL_PEER_SILENT, clusterpb.Detail_DETAIL_PEER_DOWN, clusterpb.Detail_DETAIL_FAILED_OVER,
		clusterpb.Detail_DETAIL_ELECTED:
		return e.Kind == clusterpb.Kind_KIND_LEADER_CHANGED || e.UserRange
	}
	return false
}

func (d *draft) failovers() []*clusterpb.Event {
	return take(d.steps, func(e *clusterpb.Event) bool { return !isUsersFailover(e) })
}

func (f *folder) tellOutage(d *draft, zone string, outages []*outage) Story {
	var nodes []uint64
	s := Story{Topic: TopicNode}
	start, back, returned, measured := int64(forever), int64(ever), 0, true
	for _, o := range outages {
		nodes = append(nodes, o.node)
		start, back = min(start, o.start), max(back, o.back)
		s.Ongoing = s.Ongoing || o.ongoing
		measured = measured && o.back != 0 && o.hasKnownStart()
		if !o.ongoing && (o.back != 0 || !f.isGone(o.node)) {
			returned++
		}
	}
	failovers, handOvers := d.failovers(), d.with(clusterpb.Detail_DETAIL_HANDED_OVER)
	isUneventful := len(failovers) == 0 && d.hasOnly(clusterpb.Kind_KIND_HEALTH, clusterpb.Kind_KIND_ELECTION)
	if zone == "" && returned == 0 && isUneventful && f.nodes[nodes[0]].GetNode().GetDecommissioned() {
		return Story{} // the end of its process is no news
	}
	isOther := func(node uint64) bool { return !slices.Contains(nodes, node) }
	s.Incomplete = f.mayLack(period{start, start + aftermath}, isOther)
	verb, planned := outageVerb(d, len(failovers) > 0, len(handOvers) > 0)
	s.Warning, s.Text = !planned, f.nameNodes(nodes)+" "+verb
	if zone != "" {
		if !planned {
			verb = "was lost"
		}
		s.Text = fmt.Sprintf("zone %s (%s) %s", zone, f.nameNodes(nodes), verb)
	}
	if len(handOvers) > 0 {
		s.Text += "; it handed over " + nameParts(handOvers, s.Incomplete)
	}
	if len(failovers) > 0 {
		s.Text += "; " + f.newLeaders(failovers, s.Incomplete)
		if !s.Incomplete {
			s.Text += prefixed(" after ", duration(failoverTime(d, failovers)))
		}
	}
	switch {
	case returned == len(outages) && measured && !slices.ContainsFunc(f.log.gaps, d.span().widen(aftermath).overlaps):
		s.Text += "; it was back" + prefixed(" after ", duration(back-start))
	case returned == len(outages) && verb != "restarted":
		s.Text += "; it is back"
	case returned > 0 && returned < len(outages):
		s.Text += fmt.Sprintf("; %d of its %d nodes returned", returned, len(outages))
	case returned == 0 && !s.Ongoing:
		s.Text += "; it was removed from the cluster"
	}
	return s
}

// outageVerb says what the node did, as far as the signs prove it.
func outageVerb(d *draft, hasFailovers, hasHandOvers bool) (verb string, planned bool) {
	has := func(detail clusterpb.Detail) bool { return len(d.with(detail)) > 0 }
	switch restarted := has(clusterpb.Detail_DETAIL_RESTARTED); {
	case has(clusterpb.Detail_DETAIL_STOPPING) && restarted:
		return "restarted", !hasFailovers
	case has(clusterpb.Detail_DETAIL_STOPPING), hasHandOvers && !hasFailovers && !restarted:
		return "stopped", !hasFailovers
	case has(clusterpb.Detail_DETAIL_PEER_DOWN), restarted && has(clusterpb.Detail_DETAIL_UNREACHABLE):
		return "failed", false
	case has(clusterpb.Detail_DETAIL_PEER_SILENT):
		return "fell silent", false
	case restarted:
		return "restarted", false
	}
	return "became unreachable", false
}

// newLeaders returns a clause such as "8 shards have new leaders".
func (f *folder) newLeaders(events []*clusterpb.Event, incomplete bool) string {
	parts, term := nameParts(events, incomplete), f.leaderTerm(events)
	switch isSingle := countParts(events) == 1; {
	case isSingle && incomplete:
		return parts + " has a new " + term
	case isSingle:
		return fmt.Sprintf("%s has a new %s on %s", parts, term, nodeName(events[len(events)-1].NodeId))
	}
	return fmt.Sprintf("%s have new %s", parts, plural(term))
}

// failoverTime returns the time from when the node was first missed until the last of the failovers, or 0 if that is
// unknown. It compares no clocks: each new leader must have missed the node itself. The end of a process breaks its
// connections at once, whereas a silence starts only when the next heartbeat is due.
func failoverTime(d *draft, failovers []*clusterpb.Event) (longest int64) {
	silentSince := map[uint64]int64{} // by recorder
	hasEnded := len(d.with(clusterpb.Detail_DETAIL_PEER_DOWN)) > 0
	for _, e := range d.steps {
		if e.DurationMicros > 0 || hasEnded && e.Detail == clusterpb.Detail_DETAIL_UNREACHABLE {
			silentSince[e.NodeId] = min(cmp.Or(silentSince[e.NodeId], forever), e.UnixMicros-e.DurationMicros)
		}
	}
	for _, e := range failovers {
		since, ok := silentSince[e.NodeId]
		if !ok || since >= e.UnixMicros {
			return 0
		}
		longest = max(longest, e.UnixMicros-since)
	}
	return longest
}

// takeBrokenLink takes a sign about a node that was probably well.
func (f *folder) takeBrokenLink(e *clusterpb.Event) {
	if f.addToClaimant(e, subject{aspect: absenceOf, node: e.NodeId}, subject{aspect: joinOf, node: e.PeerNodeId}) {
		return
	}
	f.batch(subject{aspect: similarEvents, text: "links"}, e, aftermath, func(d *draft) Story {
		var nodes []uint64
		for _, e := range d.with(clusterpb.Detail_DETAIL_UNREACHABLE) {
			if !f.nodes[e.PeerNodeId].GetNode().GetDecommissioned() {
				nodes = append(nodes, e.NodeId, e.PeerNodeId)
			}
		}
		text := prefixed("connections broke between ", f.nameNodes(nodes))
		return Story{Topic: TopicProblem, Text: text, Warning: true}
	})
}
