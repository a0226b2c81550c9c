package route

import (
	"bytes"
	"fmt"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Lookup finds the range that contains a key, in the cache or through the indexes. It does no I/O: Next returns a
// Question, and the caller passes the answer to Learn, Moved or NoLeader, until Next returns Found or Failed. Answers
// go into the shared cache, where other lookups find them.
type Lookup struct {
	cache     *Cache
	keyspace  base.KeyspaceID
	key       []byte
	suspect   *metapb.RangeDescriptor // in a refresh, the cached descriptor that is to be replaced
	questions int
	pending   Question // the last question
	answered  bool     // pending was answered, not rejected
	resumeKey []byte   // the index key at which to continue after an empty read, or nil
}

// NoRange ends a lookup because an index lacks an entry, or after too many questions. The entry may be about to be
// published, so the lookup may be retried.
type NoRange struct {
	Keyspace base.KeyspaceID
	Key      []byte
	Asked    int
}

func (e *NoRange) Error() string {
	return fmt.Sprintf("no range of %s is known to hold %q after %d questions", e.Keyspace, e.Key, e.Asked)
}

// Question is the next step of a lookup. Exactly one field is set.
type Question struct {
	// Found is the range that contains the key, as far as the cache knows.
	Found  *metapb.RangeDescriptor
	Failed *NoRange
	// Root asks for the descriptor of the root range, which a node learns when it joins.
	Root bool
	// Index asks for the first index entry in [Start, End), by a linearizable read if possible. If there is none, and
	// the index continues in another range, the next question reads that one.
	Index *IndexRead
}

// IndexRead is a read of one index entry.
type IndexRead struct {
	Range      *metapb.RangeDescriptor // range to read from
	Keyspace   base.KeyspaceID         // keyspace of the index
	Start, End []byte
}

// NewLookup returns a lookup of key in ks.
func NewLookup(c *Cache, ks base.KeyspaceID, key []byte) *Lookup {
	return &Lookup{cache: c, keyspace: ks, key: key}
}

// NewRefresh returns a lookup for a descriptor newer than d, which is cached but may be stale. It reads the index once.
// If the index has nothing newer, the lookup fails and the cache remains unchanged.
func NewRefresh(c *Cache, d *metapb.RangeDescriptor, key []byte) *Lookup {
	return &Lookup{cache: c, keyspace: base.KeyspaceID(d.KeyspaceId), key: key, suspect: d}
}

// IsRefresh reports whether the lookup was created by NewRefresh.
func (l *Lookup) IsRefresh() bool { return l.suspect != nil }

// Next returns the next question, or the result.
func (l *Lookup) Next() Question {
	if d := l.cache.Find(l.keyspace, l.key); d != nil && d != l.suspect {
		return Question{Found: d}
	}
	q := l.question(l.keyspace, l.key)
	if l.questions >= MaxLookupQuestions || l.answered && q.same(l.pending) {
		return Question{Failed: &NoRange{Keyspace: l.keyspace, Key: l.key, Asked: l.questions}}
	}
	l.pending, l.answered = q, false
	return q
}

// Learn answers the last question with the descriptors found, if any.
func (l *Lookup) Learn(ds ...*metapb.RangeDescriptor) {
	l.questions++
	l.answered = true
	if r := l.pending.Index; r != nil {
		l.cache.ClearSuspect(r.Range)
		index, _ := IndexKeyspace(l.keyspace)
		if _, end := IndexSpan(l.keyspace, l.key); len(ds) == 0 && r.Keyspace == index &&
			bytes.Compare(r.End, end) < 0 {
			l.resumeKey = r.End // the read covered only a part of the span
		}
	}
	for _, d := range ds {
		l.cache.Put(d)
	}
}

// Moved answers the last question with the descriptors of a base.RangeMoved error.
func (l *Lookup) Moved(known ...*metapb.RangeDescriptor) {
	l.questions++
	if l.pending.Index != nil {
		l.cache.Moved(l.pending.Index.Range, known)
	}
}

// NoLeader reports that all nodes of the index range answered the last question with base.NotLeader. The lookup must
// pause. The result is true if the index range itself should be looked up again: under the conditions of
// Cache.MarkSuspect, or at once if this lookup is a refresh (NewRefresh), which has waited already.
func (l *Lookup) NoLeader(now base.Instant) bool {
	return l.pending.Index != nil && l.cache.markSuspect(l.pending.Index.Range, now, l.IsRefresh())
}

// same reports whether a and b read the same entry from the same range. If the answer to a did not help, b's will not
// either.
func (a Question) same(b Question) bool {
	if a.Index == nil || b.Index == nil {
		return a.Root && b.Root
	}
	return a.Index.Range == b.Index.Range && bytes.Equal(a.Index.Start, b.Index.Start)
}

// question returns the question for the lowest index level whose range is cached.
func (l *Lookup) question(ks base.KeyspaceID, key []byte) Question {
	index, ok := IndexKeyspace(ks)
	if !ok {
		return Question{Root: true}
	}
	start, end := IndexSpan(ks, key)
	if ks == l.keyspace && bytes.Compare(start, l.resumeKey) < 0 {
		start = l.resumeKey
	}
	if d := l.cache.Find(index, start); d != nil {
		if desc.EndAfter(end, d.End) && len(d.End) > 0 {
			end = d.End // one request reads one range
		}
		return Question{Index: &IndexRead{Range: d, Keyspace: index, Start: start, End: end}}
	}
	return l.question(index, start)
}
