package checkers

import (
	"bytes"
	"cmp"
	"slices"
	"sort"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/linearizability"
)

// Appends to lists reveal the order of operations. Each element is appended once, so a list in a response shows exactly
// the appends before the read, in order. This is the idea of Elle (Kingsbury and Alvaro, Inferring Isolation Anomalies
// from Experimental Observations, VLDB 2020). etcd has no append, so a client uses a transaction that checks that the
// list is unchanged and puts the longer list. A successful comparison counts as a read.

// listHistory contains the lists of a history, and the writes and reads of each operation.
type listHistory struct {
	prefix     string
	lists      []*list
	byName     map[string]int32
	txns       []txn // operations on lists, in order of invocation
	duplicates []duplicate
	deletes    *linearizability.Op // an operation that may have deleted lists, which makes the check impossible
	work       int                 // number of steps, for tests of the complexity
}

// list is one key. Positions count elements from 1; position 0 is the empty or missing list.
type list struct {
	name string
	puts []listPut // every put to this list, whatever its outcome
	// owner maps each element to the operation that appended it. See findOwners.
	owner     map[string]int32
	mods      map[int64][]byte // known values of the list, by revision
	longest   []byte           // longest list in a read or a successful write
	longestOp int32            // operation that read or wrote it
	order     []string         // elements of longest
	positions map[string]int32 // position of each element
	appenders []int32          // by position: operation that appended the element; -1 if unknown or failed
	nextKnown []int32          // by position: next position with a known operation; 0 if none
}

// txn is one operation on lists.
type txn struct {
	op            *linearizability.Op
	executed      bool // the operation has a response, or another operation saw its effect
	mustBeCurrent bool // the operation must see the newest state, so real time orders it
	observations  []observation
	spans         []span
	puts          []listPut
}

// observation is a state of a list that an operation saw. A read gives the value. A successful comparison may give only
// the mod revision.
type observation struct {
	list  int32
	value []byte
	mod   int64 // if above 0, the value must be looked up in list.mods
}

// span is a read of all lists in [key, end). A list in the span that the read did not return did not exist at that
// time.
type span struct {
	key, end []byte
	from, to int // the read returned txn.observations[from:to]
}

// listPut is a put of a longer list.
type listPut struct {
	txn, list int32
	value     []byte
}

// duplicate is an element appended by two operations.
type duplicate struct {
	list    int32
	element string
	ops     [2]*linearizability.Op
}

// gatherLists collects the operations on lists below a prefix.
func gatherLists(h *linearizability.History, prefix string) *listHistory {
	a := &listHistory{prefix: prefix, byName: make(map[string]int32)}
	for _, op := range h.Ops {
		a.addOp(op)
	}
	a.addMissing()
	for i, l := range a.lists {
		a.findOwners(int32(i), l)
		l.assignPositions(a.txns)
		a.work += len(l.order)
	}
	return a
}

// addOp adds an operation.
func (a *listHistory) addOp(op *linearizability.Op) {
	t := txn{op: op, executed: op.Outcome == linearizability.OK, mustBeCurrent: true}
	switch r := op.Request.(type) {
	case *pb.RangeRequest:
		if t.executed {
			t.mustBeCurrent = r.Revision == 0 && !r.Serializable
		}
		a.addRequest(&t, r, op.Response)
	case *pb.PutRequest, *pb.DeleteRangeRequest:
		a.addRequest(&t, r, op.Response)
	case *pb.TxnRequest:
		a.addTransaction(&t, r)
	}
	if len(t.observations)+len(t.spans)+len(t.puts) == 0 {
		return
	}
	at := int32(len(a.txns))
	for i := range t.puts {
		t.puts[i].txn = at
		l, p := a.lists[t.puts[i].list], t.puts[i]
		l.puts = append(l.puts, p)
		if t.executed {
			l.observe(at, p.value)
			l.mods[revisionOf(op)] = p.value
		}
	}
	if t.executed {
		for _, l := range t.observations {
			a.lists[l.list].observe(at, l.value)
		}
	}
	a.work += len(t.observations) + len(t.puts)
	a.txns = append(a.txns, t)
}

// addTransaction adds the requests of the executed branch or, without a response, the puts of both branches.
func (a *listHistory) addTransaction(t *txn, r *pb.TxnRequest) {
	resp, _ := t.op.Response.(*pb.TxnResponse)
	branches, comparesHeld := [][]*pb.RequestOp{r.Success, r.Failure}, false
	switch {
	case !t.executed:
		// The transaction counts only if one of its elements is seen later. If only the success branch has puts, that
		// also proves that the comparisons succeeded.
		comparesHeld = !slices.ContainsFunc(r.Failure, func(o *pb.RequestOp) bool { return o.GetRequestPut() != nil })
	case resp.Succeeded:
		branches, comparesHeld = branches[:1], true
	default:
		branches = branches[1:]
	}
	for _, branch := range branches {
		for i, o := range branch {
			var got proto.Message
			if t.executed && i < len(resp.Responses) {
				got = resp.Responses[i].GetResponseRange()
			}
			switch {
			case o.GetRequestPut() != nil:
				a.addRequest(t, o.GetRequestPut(), nil)
			case o.GetRequestDeleteRange() != nil:
				a.addRequest(t, o.GetRequestDeleteRange(), nil)
			case o.GetRequestRange() != nil:
				a.addRequest(t, o.GetRequestRange(), got)
			}
		}
	}
	for _, c := range r.Compare {
		l := a.list(c.Key)
		switch {
		case !comparesHeld || l < 0 || c.Result != pb.Compare_EQUAL:
		case c.Target == pb.Compare_MOD:
			t.observations = append(t.observations, observation{list: l, mod: c.GetModRevision()})
		case c.Target == pb.Compare_VALUE:
			t.observations = append(t.observations, observation{list: l, value: c.GetValue()})
		}
	}
}

// addRequest adds a single request, or one request of a transaction, to t. resp is needed only for reads.
func (a *listHistory) addRequest(t *txn, req, resp proto.Message) {
	switch r := req.(type) {
	case *pb.PutRequest:
		if i := a.list(r.Key); i >= 0 {
			t.puts = append(t.puts, listPut{list: i, value: r.Value})
		}
	case *pb.DeleteRangeRequest:
		if bytes.HasPrefix(r.Key, []byte(a.prefix)) && t.op.Outcome != linearizability.Failed {
			a.deletes = t.op
		}
	case *pb.RangeRequest:
		if got, ok := resp.(*pb.RangeResponse); ok && got != nil && !r.CountOnly &&
			!r.KeysOnly && bytes.HasPrefix(r.Key, []byte(a.prefix)) {
			a.addRead(t, r, got)
		}
	}
}

// addRead adds the result of a read.
func (a *listHistory) addRead(t *txn, r *pb.RangeRequest, got *pb.RangeResponse) {
	from := len(t.observations)
	for _, kv := range got.Kvs {
		if i := a.list(kv.Key); i >= 0 {
			t.observations = append(t.observations, observation{list: i, value: kv.Value})
			a.lists[i].mods[kv.ModRevision] = kv.Value
		}
	}
	filtered := r.MinModRevision != 0 || r.MaxModRevision != 0 || r.MinCreateRevision != 0 || r.MaxCreateRevision != 0
	switch {
	case got.More || filtered: // more keys may follow
	case len(r.RangeEnd) > 0:
		t.spans = append(t.spans, span{r.Key, r.RangeEnd, from, len(t.observations)})
	case len(got.Kvs) == 0:
		t.observations = append(t.observations, observation{list: a.list(r.Key)})
	}
}

// list returns the index of a list, which it creates if necessary; -1 if the key does not have the prefix.
func (a *listHistory) list(key []byte) int32 {
	if i, ok := a.byName[string(key)]; ok {
		return i
	}
	if !bytes.HasPrefix(key, []byte(a.prefix)) {
		return -1
	}
	i := int32(len(a.lists))
	a.lists = append(a.lists, &list{
		name:      string(key),
		owner:     make(map[string]int32),
		mods:      make(map[int64][]byte),
		longestOp: -1,
	})
	a.byName[string(key)] = i
	return i
}

// findOwners finds the operation that appended each element. A put writes the whole list, including the elements that
// other operations appended earlier. The owner of an element is therefore the operation that put the shortest list
// containing the element.
func (a *listHistory) findOwners(i int32, l *list) {
	slices.SortStableFunc(l.puts, func(x, y listPut) int { return cmp.Compare(len(x.value), len(y.value)) })
	for _, p := range l.puts {
		rest, e := cutLast(p.value)
		if appender, ok := l.owner[string(e)]; ok && appender != p.txn {
			a.duplicates = append(a.duplicates, duplicate{
				i,
				string(e),
				[2]*linearizability.Op{a.txns[appender].op, a.txns[p.txn].op},
			})
		}
		for ; len(e) > 0; rest, e = cutLast(rest) {
			if _, ok := l.owner[string(e)]; ok {
				break
			}
			l.owner[string(e)] = p.txn
			a.work++
		}
	}
}

// cutLast splits a list into the elements before the last one, and the last one.
func cutLast(value []byte) (rest, last []byte) {
	value = bytes.TrimRight(value, " ")
	i := bytes.LastIndexByte(value, ' ')
	return value[:max(i, 0)], value[i+1:]
}

// beginsWith reports whether start is a prefix of list.
func beginsWith[T string | []byte](list, start T) bool {
	return len(start) == 0 || len(list) >= len(start) && string(list[:len(start)]) == string(start) &&
		(len(list) == len(start) || list[len(start)] == ' ')
}

func (l *list) observe(at int32, value []byte) {
	if l.longestOp < 0 || len(value) > len(l.longest) {
		l.longest, l.longestOp = value, at
	}
}

// addMissing adds an observation for each list that was missing in the read of a span.
func (a *listHistory) addMissing() {
	order := make([]int32, len(a.lists))
	for i := range order {
		order[i] = int32(i)
	}
	slices.SortFunc(order, func(x, y int32) int { return strings.Compare(a.lists[x].name, a.lists[y].name) })
	lastSpan := make([]int, len(a.lists)) // number of the last span that contained the list
	spanNumber := 0
	for i := range a.txns {
		t := &a.txns[i]
		for _, s := range t.spans {
			spanNumber++
			for _, l := range t.observations[s.from:s.to] {
				lastSpan[l.list] = spanNumber
			}
			at := sort.Search(len(order), func(i int) bool { return a.lists[order[i]].name >= string(s.key) })
			for ; at < len(order) && (string(s.end) == "\x00" || a.lists[order[at]].name < string(s.end)); at++ {
				a.work++
				if lastSpan[order[at]] != spanNumber {
					t.observations = append(t.observations, observation{list: order[at]})
				}
			}
		}
	}
}

// assignPositions assigns positions to the elements of a list, and marks the operations that appended them as executed.
func (l *list) assignPositions(txns []txn) {
	l.order = strings.Fields(string(l.longest))
	l.positions = make(map[string]int32, len(l.order))
	l.appenders, l.nextKnown = make([]int32, len(l.order)+1), make([]int32, len(l.order)+1)
	l.appenders[0] = -1
	for i, e := range l.order {
		l.positions[e] = int32(i + 1)
		appender, ok := l.owner[e]
		if !ok || txns[appender].op.Outcome == linearizability.Failed {
			appender = -1
		} else {
			txns[appender].executed = true
		}
		l.appenders[i+1] = appender
	}
	next := int32(0)
	for i := len(l.order); i >= 0; i-- {
		l.nextKnown[i] = next
		if l.appenders[i] >= 0 {
			next = int32(i)
		}
	}
}

// position returns the length of the list in an observation; -1 if it is unknown, or contradicts the longest list.
func (l *list) position(v observation) int32 {
	if v.mod > 0 {
		var known bool
		v.value, known = l.mods[v.mod]
		if !known {
			return -1
		}
	}
	if _, e := cutLast(v.value); len(e) > 0 && beginsWith(l.longest, v.value) {
		return l.positions[string(e)]
	} else if len(e) > 0 {
		return -1
	}
	return 0
}
