package story

import (
	"fmt"
	"strings"
	"unicode"

	"github.com/cairndb/cairn/api/clusterpb"
)

// takeConsequence adds an event to the story that has claimed it. Otherwise the event is routine, or gets a line.
func (f *folder) takeConsequence(e *clusterpb.Event) {
	if f.doubtfulSigns[e] {
		f.takeBrokenLink(e)
		return
	}
	absence := subject{aspect: absenceOf, node: e.PeerNodeId}
	switch e.Kind {
	case clusterpb.Kind_KIND_LEADER_CHANGED:
		f.takeNewLeader(e)
		return
	case clusterpb.Kind_KIND_ELECTION:
		if !isUsersFailover(e) || !f.addToClaimant(e, absence) {
			f.routine = append(f.routine, e)
		}
		return
	case clusterpb.Kind_KIND_PLACEMENT:
		if !f.addToClaimant(e, subject{aspect: deletionOf, part: partOf(e)}) {
			f.routine = append(f.routine, e)
		}
		return
	case clusterpb.Kind_KIND_CALLED: // the audit trail, whose calls have events for their effects
		f.routine = append(f.routine, e)
		return
	case clusterpb.Kind_KIND_ROLLOUT:
		if e.Detail == clusterpb.Detail_DETAIL_DONE { // a node has applied the stable version
			f.routine = append(f.routine, e)
			return
		}
	case clusterpb.Kind_KIND_COPY_DELETED:
		if f.addToClaimant(e, subject{aspect: deletionOf, part: partOf(e)}) {
			return
		}
	case clusterpb.Kind_KIND_IN_SYNC_CHANGED:
		if f.addToClaimant(e, absence, subject{aspect: serverOn, node: e.PeerNodeId, text: e.Group}) {
			return
		}
	}
	f.takeUnexplained(e)
}

func (f *folder) takeNewLeader(e *clusterpb.Event) {
	shard, peer := partOf(e), e.PeerNodeId
	absence, server := subject{aspect: absenceOf, node: peer}, subject{aspect: serverOn, node: peer, text: e.Group}
	handOver := []subject{
		{aspect: handOverOf, part: shard, node: e.NodeId},
		{aspect: handOverOf, part: shard},
		{aspect: handOverFrom, node: peer},
		server,
		{aspect: handOverFrom},
	}
	var causes []subject
	switch e.Detail {
	case clusterpb.Detail_DETAIL_FIRST_LEADER:
		causes = []subject{{aspect: groupCreation, text: e.Group}}
	case clusterpb.Detail_DETAIL_AFTER_RESHARD, clusterpb.Detail_DETAIL_AFTER_REPLACE:
		causes = []subject{{aspect: firstLeaderOf, part: shard}}
	case clusterpb.Detail_DETAIL_HANDED_OVER:
		causes = handOver
	case clusterpb.Detail_DETAIL_ELECTED:
		causes = append(handOver, absence)
	case clusterpb.Detail_DETAIL_FAILED_OVER:
		causes = []subject{absence, server}
		if f.claimant(e.UnixMicros, subject{aspect: startOf, node: peer}) != nil { // the node has returned
			causes = []subject{server, absence}
		}
	default:
		f.takeUnexplained(e)
		return
	}
	if f.addToClaimant(e, causes...) {
		return
	}
	key := subject{aspect: similarEvents, text: e.Detail.String()}
	if e.Detail == clusterpb.Detail_DETAIL_FAILED_OVER {
		key.node = peer
	}
	f.batch(key, e, aftermath, f.tellNewLeaders)
}

// tellNewLeaders describes changes of leaders that have the same detail, and whose cause is not in the log.
func (f *folder) tellNewLeaders(d *draft) Story {
	e := d.steps[0]
	s := Story{Topic: TopicLeaders, Incomplete: len(d.steps) > 1 && f.mayLack(d.span(), anyNode)}
	s.Text = f.newLeaders(d.steps, s.Incomplete)
	switch e.Detail {
	case clusterpb.Detail_DETAIL_FIRST_LEADER:
		s.Text = fmt.Sprintf("%s got a first %s", nameParts(d.steps, s.Incomplete), f.leaderTerm(d.steps))
	case clusterpb.Detail_DETAIL_AFTER_RESHARD:
		s.Text += " after a split or merge"
	case clusterpb.Detail_DETAIL_AFTER_REPLACE:
		s.Text += " after a restore or an upgrade"
	case clusterpb.Detail_DETAIL_HANDED_OVER:
		s.Text += " after a planned hand-over"
	case clusterpb.Detail_DETAIL_ELECTED:
		s.Text += ", elected by the database"
	default:
		s.Text, s.Warning = s.Text+" after a failover from "+nodeName(e.PeerNodeId), true
	}
	return s
}

// takeUnexplained gives an event a line. Warnings share one if they differ only in their numbers, such as those of
// shards, nodes and positions. Every change by an operator has its own.
func (f *folder) takeUnexplained(e *clusterpb.Event) {
	if e.Kind == clusterpb.Kind_KIND_OPERATION {
		f.newDraft(f.tellUnexplained).add(e)
		return
	}
	words := strings.FieldsFunc(e.Message, unicode.IsDigit)
	key := subject{aspect: similarEvents, text: fmt.Sprint(e.Kind, e.Group, e.Caller, words)}
	if e.Kind == clusterpb.Kind_KIND_HEALTH {
		key.node = e.PeerNodeId
	}
	f.batch(key, e, aftermath, f.tellUnexplained)
}

func (f *folder) tellUnexplained(d *draft) Story {
	e := d.steps[0]
	s := Story{Topic: TopicProblem, Warning: true}
	about := nodeName(e.NodeId)
	if e.Shard != nil {
		about = partOf(e).String() + " on " + about
	} else if e.Group != "" {
		about = e.Group + " on " + about
	}
	switch e.Kind {
	case clusterpb.Kind_KIND_POSSIBLE_LOSS:
		s.Topic, about = TopicData, about+" may have lost writes"
	case clusterpb.Kind_KIND_COPY_LOST:
		s.Topic, about = TopicData, about+" lost its copy"
	case clusterpb.Kind_KIND_COPY_SET_ASIDE:
		s.Topic, about = TopicData, about+" was set aside"
	case clusterpb.Kind_KIND_COPY_UNKNOWN:
		s.Topic = TopicData
	case clusterpb.Kind_KIND_COPY_DELETED:
		s.Topic, s.Warning, about = TopicCopies, false, about+" was deleted"
	case clusterpb.Kind_KIND_DENIED:
		about += " denied a call of " + e.Caller
	case clusterpb.Kind_KIND_SLOW_REQUEST:
		about += " answered slowly"
	case clusterpb.Kind_KIND_LEADER_CHANGED:
		s.Topic, s.Warning, about = TopicLeaders, false, about+" became the leader"
	case clusterpb.Kind_KIND_HEALTH:
		s.Topic, s.Warning = TopicNode, false
		if e.PeerNodeId != 0 { // the message starts with its name
			about = ""
		}
	case clusterpb.Kind_KIND_OPERATION:
		s.Topic, s.Warning, about = TopicOperation, false, e.Group
		if e.Shard != nil {
			about = partOf(e).String()
		}
	}
	s.Text = join(": ", about, e.Message)
	if more := len(d.steps) - 1; more > 0 {
		s.Incomplete = f.mayLack(d.span(), anyNode)
		s.Text += fmt.Sprintf(" (and %s%s)", atLeast(s.Incomplete), count(more, "similar event"))
	}
	return s
}
