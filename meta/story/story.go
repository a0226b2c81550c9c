package story

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

// Story is one cause with its consequences.
type Story struct {
	// ID stays the same while steps are added after the first.
	ID    string
	Topic Topic
	Text  string
	// Steps are the events, oldest first. A story about a present problem has none.
	Steps []*clusterpb.Event

	Ongoing    bool // it has not ended, so its text will change
	Warning    bool // something has gone wrong
	Incomplete bool // steps may be missing, so its counts are lower bounds
}

// Topic classifies a story. Scripts rely on the values.
type Topic string

// The topics.
const (
	TopicNode      Topic = "node"      // a node has joined, failed, stopped or returned
	TopicLeaders   Topic = "leaders"   // leaders have changed for another reason
	TopicCopies    Topic = "copies"    // copies are moved or repaired
	TopicShards    Topic = "shards"    // a group was created, or shards have split or merged
	TopicOperation Topic = "operation" // an operation, a rollout, a drill, or a change by an operator
	TopicBackup    Topic = "backup"
	TopicData      Topic = "data"    // data may be lost, or was set aside
	TopicProblem   Topic = "problem" // anything else that has gone wrong
)

const problemPrefix = "problem/"

// Present is the state of the cluster after the events. Either field is nil if it could not be read.
type Present struct {
	Status     *clusterpb.StatusResponse // with the diagnosis
	Operations []*metapb.Operation
}

// draft collects the steps of a story. tell is called when all events have been assigned. It returns a story without
// ID and steps. If the text is empty, the steps are routine.
type draft struct {
	steps []*clusterpb.Event
	last  int64 // time of the latest step
	tell  func() Story
}

// subject is what a claim or a batch is about. Unused fields are zero.
type subject struct {
	aspect aspect
	part   part
	node   uint64
	text   string
}

type aspect int

const (
	handOverOf    aspect = iota // of a shard, to the node or, if that is 0, to any node
	handOverFrom                // of any shard, from the node
	movesFrom                   // the scheduler's moves that empty the node
	deletionOf                  // of a shard's copy, on the node or, if that is 0, on any node
	firstLeaderOf               // of a shard that was created, restored or cut from another
	drillOf
	absenceOf // what others notice while the node is away
	startOf   // what happens on the node while it starts
	joinOf    // what others notice before the node has joined
	restartOf
	serverOn // the database of a group on the node
	groupCreation
	backupsOf
	similarEvents
)

// part is a shard, or a range that is no shard.
type part struct {
	group   string
	shard   uint32
	rangeID uint64
}

// claim says that the events about a subject in a period belong to a story.
type claim struct {
	period
	draft *draft
}

// folder is the state of one call of Tell.
type folder struct {
	log     *Log
	present Present
	nodes   map[uint64]*clusterpb.NodeEntry

	drafts  []*draft
	claims  map[subject][]claim
	batches map[subject]*draft // the latest of each subject
	routine []*clusterpb.Event

	operations map[uint64]*operationDraft
	outages    map[uint64][]*outage // by node, oldest first
	elections  map[uint64][]int64   // by range: the times of its changes of leader
	// doubtfulSigns are the reports of broken connections to nodes that were probably well.
	doubtfulSigns map[*clusterpb.Event]bool
	// turns are the times at which a node came or went, or an operator acted. Later moves have a new cause.
	turns []int64
	// unread has, for each node whose latest events are missing, the period in which it may have recorded them.
	unread map[uint64]period
}

// Tell returns the stories in the order of their first steps, followed by the present problems, and the events that
// belong to no story.
func (l *Log) Tell(present Present) (stories []Story, routine []*clusterpb.Event) {
	f := &folder{
		log:           l,
		present:       present,
		nodes:         map[uint64]*clusterpb.NodeEntry{},
		claims:        map[subject][]claim{},
		batches:       map[subject]*draft{},
		operations:    map[uint64]*operationDraft{},
		outages:       map[uint64][]*outage{},
		elections:     map[uint64][]int64{},
		doubtfulSigns: map[*clusterpb.Event]bool{},
		unread:        map[uint64]period{},
	}
	for _, n := range present.Status.GetNodes() {
		f.nodes[n.Node.GetNodeId()] = n
	}
	for _, e := range l.events {
		if e.Kind == clusterpb.Kind_KIND_ELECTION {
			f.elections[e.RangeId] = append(f.elections[e.RangeId], e.UnixMicros)
		}
		if e.Kind == clusterpb.Kind_KIND_OPERATION || e.Detail == clusterpb.Detail_DETAIL_JOINED {
			f.turns = append(f.turns, e.UnixMicros)
		}
	}
	// Each stage takes its events, and makes the claims that the later ones use.
	rest := f.takeOperations(l.events)
	rest = f.takeOutages(rest)
	rest = f.takeMoves(rest)
	rest = take(rest, f.takeDrill)
	rest = take(rest, f.takeCause)
	for _, e := range rest {
		f.takeConsequence(e)
	}
	return f.finish()
}

// Start returns the time of the first step, or 0 if there is none.
func (s *Story) Start() int64 {
	if len(s.Steps) == 0 {
		return 0
	}
	return s.Steps[0].UnixMicros
}

// End returns the time of the last step, or 0 if there is none.
func (s *Story) End() int64 {
	if len(s.Steps) == 0 {
		return 0
	}
	return s.Steps[len(s.Steps)-1].UnixMicros
}

// IsProblemID reports whether an ID is that of a present problem.
func IsProblemID(id string) bool { return strings.HasPrefix(id, problemPrefix) }

// take offers each event to a stage, and returns those that the stage has declined.
func take(events []*clusterpb.Event, stage func(*clusterpb.Event) bool) (rest []*clusterpb.Event) {
	for _, e := range events {
		if !stage(e) {
			rest = append(rest, e)
		}
	}
	return rest
}

func (f *folder) finish() (stories []Story, routine []*clusterpb.Event) {
	for _, d := range f.drafts {
		if len(d.steps) == 0 {
			continue
		}
		slices.SortFunc(d.steps, compareEvents)
		s := d.tell()
		if s.Text == "" {
			f.routine = append(f.routine, d.steps...)
			continue
		}
		s.ID, s.Steps = EventID(d.steps[0]), d.steps
		stories = append(stories, s)
	}
	slices.SortFunc(stories, func(a, b Story) int { return compareEvents(a.Steps[0], b.Steps[0]) })
	slices.SortFunc(f.routine, compareEvents)
	return f.addProblems(stories), f.routine
}

// addProblems adds the present problems that stop clients or endanger data. If a node is down, its story names the
// shards without a leader.
func (f *folder) addProblems(stories []Story) []Story {
	var outage *Story
	for i := range stories {
		if s := &stories[i]; s.Topic == TopicNode && s.Ongoing {
			outage = s
		}
	}
	diagnosis := f.present.Status.GetDiagnosis()
	if diagnosis == nil && outage != nil {
		outage.Text += "; it is unknown whether all shards have a leader"
	}
	var problems []Story
	var leaderless []string
	for i, p := range diagnosis.GetProblems() {
		switch p.Kind {
		case clusterpb.ProblemKind_PROBLEM_KIND_NO_LEADER:
			if outage != nil && len(p.Subjects.GetRanges()) > 0 { // otherwise a group waits for the operator
				leaderless = append(leaderless, p.Cause)
				continue
			}
		case clusterpb.ProblemKind_PROBLEM_KIND_NO_QUORUM, clusterpb.ProblemKind_PROBLEM_KIND_WRITES_BLOCKED,
			clusterpb.ProblemKind_PROBLEM_KIND_ALARM:
		default:
			continue
		}
		id := fmt.Sprint(problemPrefix, int32(p.Kind), "/", p.Subjects.GetKeyspace())
		if slices.ContainsFunc(problems, func(s Story) bool { return s.ID == id }) {
			id += fmt.Sprint("/", i)
		}
		problems = append(problems, Story{ID: id, Topic: TopicProblem, Text: p.Cause, Ongoing: true, Warning: true})
	}
	if len(leaderless) > 0 {
		outage.Text += "; there is " + strings.Join(leaderless, ", and ")
		outage.Warning = true
	}
	return append(stories, problems...)
}

func (f *folder) newDraft(tell func(*draft) Story) *draft {
	d := &draft{last: ever}
	d.tell = func() Story { return tell(d) }
	f.drafts = append(f.drafts, d)
	return d
}

// batch adds an event to the latest story about a subject, or to a new one after a longer pause.
func (f *folder) batch(s subject, e *clusterpb.Event, pause int64, tell func(*draft) Story) *draft {
	d := f.batches[s]
	if d == nil || e.UnixMicros > d.last+pause {
		d = f.newDraft(tell)
		f.batches[s] = d
	}
	d.add(e)
	return d
}

func (f *folder) claim(s subject, p period, d *draft) { f.claims[s] = append(f.claims[s], claim{p, d}) }

// claimant returns the story with the latest claim on the first subject that is claimed at a time, or nil.
func (f *folder) claimant(t int64, subjects ...subject) *draft {
	for _, s := range subjects {
		for _, c := range slices.Backward(f.claims[s]) {
			if c.contains(t) {
				return c.draft
			}
		}
	}
	return nil
}

// addToClaimant adds an event to the story that has claimed it, and reports whether there is one.
func (f *folder) addToClaimant(e *clusterpb.Event, subjects ...subject) bool {
	d := f.claimant(e.UnixMicros, subjects...)
	if d != nil {
		d.add(e)
	}
	return d != nil
}

// mayLack reports whether events from a period may be missing, from any node that matters.
func (f *folder) mayLack(p period, matters func(node uint64) bool) bool {
	for node, unread := range f.unread {
		if unread.overlaps(p) && matters(node) {
			return true
		}
	}
	return slices.ContainsFunc(f.log.gaps, p.widen(aftermath).overlaps)
}

func anyNode(uint64) bool { return true }

func (d *draft) add(e *clusterpb.Event) {
	d.steps = append(d.steps, e)
	d.last = max(d.last, e.UnixMicros)
}

// span returns the period of the steps, once they are sorted.
func (d *draft) span() period { return period{d.steps[0].UnixMicros, d.last} }

// with returns the steps that have one of the details.
func (d *draft) with(details ...clusterpb.Detail) []*clusterpb.Event {
	return take(d.steps, func(e *clusterpb.Event) bool { return !slices.Contains(details, e.Detail) })
}

// hasOnly reports whether all steps are of the given kinds.
func (d *draft) hasOnly(kinds ...clusterpb.Kind) bool {
	return !slices.ContainsFunc(d.steps, func(e *clusterpb.Event) bool { return !slices.Contains(kinds, e.Kind) })
}

// leaderTerm returns what the databases of the events' groups call a leader, if they agree.
func (f *folder) leaderTerm(events []*clusterpb.Event) string {
	declared := map[string]string{}
	for _, g := range f.present.Status.GetShardGroups() {
		for _, a := range g.Agents {
			declared[a.Group] = cmp.Or(declared[a.Group], a.Storage.GetTerms().GetLeader())
		}
	}
	term := ""
	for i, e := range events {
		if i > 0 && declared[e.Group] != term {
			return "leader"
		}
		term = declared[e.Group]
	}
	return cmp.Or(term, "leader")
}

func partOf(e *clusterpb.Event) part {
	if e.Shard != nil {
		return part{group: e.Group, shard: *e.Shard}
	}
	return part{rangeID: e.RangeId}
}

func around(e *clusterpb.Event, margin int64) period {
	return period{e.UnixMicros - e.DurationMicros, e.UnixMicros}.widen(margin)
}
