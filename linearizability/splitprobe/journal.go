package splitprobe

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/shard"
)

// Journal collects the records of all probes of one shard group. It is not safe for concurrent use.
type Journal struct {
	// Volatile is set if a leader serves before a majority has its log. Its successor may then lack a position that it
	// has kept, or have one that it has discarded. So the shard's latest leader decides, instead of the next one.
	Volatile bool
	// FixedShards is set if the group is not partitioned. Its shards then have no spans, and no key in common.
	FixedShards bool

	terms     map[termName]*term
	byEpoch   []*term           // all terms; nil after a new term was added
	copies    map[string]string // by node: the text of its latest record of the kind Copies
	disturbed map[string]int    // by node
}

type termName struct {
	node  string
	shard shard.ID
	epoch shard.Epoch
}

// term is the time in which one copy leads at one epoch.
type term struct {
	termName
	span        shard.Span
	start       shard.Position
	opened      bool
	first, last time.Duration // see FirstHeld and LastHeld; 0: unknown
}

// The properties that Journal.Check tests.
const (
	OneLeader  = "one leader per key"
	EpochsGrow = "epochs of a key only grow"
	SpansStay  = "a shard keeps its span"
)

// NewJournal returns an empty journal.
func NewJournal() *Journal {
	return &Journal{terms: map[termName]*term{}, copies: map[string]string{}, disturbed: map[string]int{}}
}

// Read adds the records among the next lines of a node's log.
func (j *Journal) Read(node, lines string) {
	for line := range strings.Lines(lines) {
		switch r, ok := parse(line); {
		case !ok:
		case r.Kind == Copies:
			j.copies[node] = r.Text
		case r.Kind == Disturbed:
			j.disturbed[node]++
		default:
			j.addToTerm(termName{node, r.Shard, r.Epoch}, r)
		}
	}
}

func (j *Journal) addToTerm(name termName, r Record) {
	t := j.terms[name]
	if t == nil {
		t = &term{termName: name, span: r.Span, start: r.Position}
		j.terms[name], j.byEpoch = t, nil
	}
	switch r.Kind {
	case Opened:
		t.opened = true
	case FirstHeld:
		t.first = cmp.Or(t.first, r.At)
	case LastHeld:
		t.last = max(t.last, r.At)
	}
}

// Disturbed returns the number of calls that faults have affected on a node.
func (j *Journal) Disturbed(node string) int { return j.disturbed[node] }

// HasLed reports whether a node has held the lease of a shard at an epoch.
func (j *Journal) HasLed(node string, id shard.ID, e shard.Epoch) bool {
	t := j.terms[termName{node, id, e}]
	return t != nil && t.first > 0
}

// CheckCopies returns an error if the storage of a node has a copy of any other shard than the given ones.
func (j *Journal) CheckCopies(node string, assigned []shard.ID) error {
	for id := range strings.FieldsSeq(strings.Trim(j.copies[node], "[]")) {
		if !slices.ContainsFunc(assigned, func(a shard.ID) bool { return fmt.Sprint(a) == id }) {
			return fmt.Errorf("%s still has a copy of shard %s, but belongs only to %s", node, id, listText(assigned))
		}
	}
	return nil
}

// Check compares all leaders that have had a key in common. It returns the first violation of each property.
func (j *Journal) Check() (found []linearizability.Violation) {
	all := j.sorted()
	for i, a := range all {
		for _, b := range all[i+1:] {
			if j.FixedShards && a.shard != b.shard {
				continue
			}
			property := violatedBy(a, b)
			if property != "" && !slices.ContainsFunc(found, func(v linearizability.Violation) bool {
				return v.Checker == property
			}) {
				what := fmt.Sprintf("%v, and %v", a, b)
				found = append(found, linearizability.Violation{Checker: property, What: what})
			}
		}
	}
	return found
}

// violatedBy returns the property that two terms violate, or "". Invariant: a.epoch <= b.epoch.
func violatedBy(a, b *term) string {
	switch {
	case a.shard == b.shard && a.span != b.span:
		return SpansStay
	case a.first == 0 || b.first == 0 || !a.span.Overlaps(b.span):
		return ""
	case a.epoch == b.epoch, b.last > 0 && a.first > b.last && a.last > b.first:
		return EpochsGrow
	case a.last > b.first:
		return OneLeader
	}
	return ""
}

// Discarded reports whether a failover has discarded a position of the log that contains a point, which is a key or its
// hash. An asynchronous group may do that. A split or a merge may not, so only a later leader of the same shard counts.
func (j *Journal) Discarded(point string, at shard.Position) bool {
	all := j.sorted()
	from, _ := slices.BinarySearchFunc(all, at.Epoch, func(t *term, e shard.Epoch) int {
		return cmp.Compare(t.epoch, e)
	})
	var writer *term
	// For each later epoch, this tells whether its log has the position. A leader that fails to open has no say,
	// unless a later leader continues its log.
	kept := map[shard.Epoch]bool{}
	discarded := false
	for _, t := range all[from:] {
		switch {
		case !t.span.Contains([]byte(point)):
		case t.epoch == at.Epoch:
			writer = t
		case writer == nil || t.shard != writer.shard:
			return discarded
		default:
			kept[t.epoch] = kept[t.start.Epoch] || t.start.Epoch == at.Epoch && t.start.Offset >= at.Offset
			if t.opened {
				discarded = !kept[t.epoch]
			}
			if t.opened && !j.Volatile {
				return discarded
			}
		}
	}
	return discarded
}

func (j *Journal) sorted() []*term {
	if j.byEpoch == nil {
		j.byEpoch = slices.SortedFunc(maps.Values(j.terms), func(a, b *term) int {
			return cmp.Or(cmp.Compare(a.epoch, b.epoch), cmp.Compare(a.shard, b.shard), cmp.Compare(a.node, b.node))
		})
	}
	return j.byEpoch
}

func (t *term) String() string {
	return fmt.Sprintf("%s led shard %d [%q, %q) at epoch %d from %s to %s",
		t.node, t.shard, t.span.Start, t.span.End, t.epoch, t.first, max(t.first, t.last))
}
