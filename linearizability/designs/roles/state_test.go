package roles

import "math/bits"

// rules can be removed one at a time. Mistakes with the same number break the same rule. Unless a rule is for progress,
// only a breach of safety counts.
var rules = []struct {
	name, without string
	progress      bool
}{
	{"unanimity", "2: a majority of the set acknowledges", false},
	{"in-sync-leads", "3: any copy may lead", false},
	{"joining-waits", "3: a joining copy may lead", false},
	{"lost-waits", "3: a copy that lost its disk may lead", false},
	{"commit-first", "4: Confirm gets a set that is only proposed", false},
	{"interrupt", "4: a removal waits for Lead or Confirm", true},
	{"confirm-first", "5: a copy is in sync as soon as it has caught up", false},
	{"confirm-covers", "5: Confirm ignores earlier writes", false},
	{"confirm-reloads", "5: Confirm returns before its members are in force", false},
	{"generation", "6: a proposal applies to any generation", false},
	{"opened-changes", "6: any Raft leader changes the replicas", false},
	{"learner-promoted", "6: only the shard's leader promotes a learner that is in sync", true},
	{"late-call", "7: a late call replaces newer members", false},
	{"ended-call", "7: a cancelled Lead arrives after the copy has gone", false},
	{"lead-reloads", "7: Lead serves with the stored members", false},
	{"witness-campaigns", "8: a witness never campaigns", true},
	{"pass-on", "8: a Raft leader that cannot lead stays", true},
	{"relay", "8: it transfers only to in-sync voters", true},
	{"witness-disk", "9: a witness returns empty under its id", false},
	{"replace-first", "10: a copy is swapped out before its successor is in sync", true},
	{"repair", "11: replicas change only after Lead or Confirm has returned", true},
	{"min-copies", "11: a removal ignores min_copies", false},
	{"no-demotion", "12: a copy becomes a witness under its id", false},
	{"observer-silent", "14: an observer's acknowledgement replaces that of a voter", false},
	{"observer-ignored", "14: writes wait for observers", true},
	{"observer-no-block", "14: a move waits for observers, as for other learners", true},
	{"no-witness", "15: a recovery may choose a witness", false},
	{"data-position", "15: it compares the logs of the range, not the data", false},
	{"position-first", "15: it prefers an in-sync copy to one that is ahead", false},
	{"set-aside", "15: it drops the other copies", false},
	{"never-none", "15: it reports no loss if the chosen copy is in sync", false},
	{"stays-down", "15: the lost site continues behind a cut", false},
	{"leader-stays", "18: only the followers are patient", true},
	{"same-term", "19: the lease returns with the node's support, in any term", false},
}

// rare names the small configuration that shows a rule necessary, if random runs need too long.
var rare = map[string]string{
	"confirm-reloads": "set",
	"no-demotion":     "roles",
	"same-term":       "lease",
	"witness-disk":    "failover",
	"opened-changes":  "removal",
}

var removed string

func without(rule string) bool { return removed == rule }

const maxReplicas = 8 // over the life of the shard: an id is never used twice

type (
	set     uint8  // of replicas
	records uint16 // bit 0 is the start of the log
)

func only(i int) set                   { return 1 << i }
func (s set) has(i int) bool           { return s&only(i) != 0 }
func (s set) size() int                { return bits.OnesCount8(uint8(s)) }
func (r records) holds(o records) bool { return o&^r == 0 }

type descriptor struct {
	generation, epoch, leader uint8
	voters, old, learners     set // old: the other half of a joint configuration
	witnesses, observers      set // observers are permanent learners, and are not in learners
	inSync, joining           set
	majority                  bool // there is no in-sync set; if the voters are joining, the conversion has started
}

func (d descriptor) members() set { return d.voters | d.old | d.learners | d.observers }
func (d descriptor) copies() set  { return d.members() &^ d.witnesses }
func (d descriptor) counted() set { return d.inSync | d.joining }
func (d descriptor) quorum(s set) bool {
	return 2*(s&d.voters).size() > d.voters.size() && (d.old == 0 || 2*(s&d.old).size() > d.old.size())
}

// entry is an entry of the range's log. Entries are interned, so a log is the number of its last entry.
type entry struct {
	previous    logID
	term, index uint8
	descriptor
}

type logID int32

var (
	entries []entry
	numbers = map[entry]logID{}
)

func intern(e entry) logID {
	if _, ok := numbers[e]; !ok {
		numbers[e], entries = logID(len(entries)), append(entries, e)
	}
	return numbers[e]
}

func (l logID) last() *entry { return &entries[l] }
func (l logID) add(term uint8, d descriptor) logID {
	return intern(entry{l, term, l.last().index + 1, d})
}
func (l logID) upTo(index uint8) logID {
	for l.last().index > index {
		l = l.last().previous
	}
	return l
}
func (l logID) newer(o logID) bool {
	a, b := l.last(), o.last()
	return a.term > b.term || a.term == b.term && a.index > b.index
}

type replica struct {
	// The range.
	log, applied logID
	term         uint8
	leads        bool
	fortified    set // followers whose promise holds
	// The node.
	ended     uint8 // calls up to this epoch have ended, because the storage has restarted or dropped the copy
	confirmed uint8 // generation
	// The storage.
	data, need        records // need: what a lost copy must reach
	lost              bool
	accepted, follows uint8   // epochs
	rule, inForce     ackRule // whose acknowledgements count: as stored, and as the server has loaded it
	leading
}

// ackRule says whose acknowledgements a write needs.
type ackRule struct {
	voters   set
	majority bool // instead of all
}

func (a ackRule) metBy(s set) bool {
	return a.voters&^s == 0 || a.majority && 2*(a.voters&s).size() > a.voters.size()
}

type leading struct {
	epoch, generation uint8
	open              bool
	acked             records
	match             [maxReplicas]records
}

func (r *replica) view() descriptor { return r.applied.last().descriptor }
func (r *replica) ready() bool      { return r.leads && r.applied.last().term == r.term }
func (r *replica) opened() bool     { return r.ready() && r.view().epoch == r.term && r.ended < r.term }
func (r *replica) settled() bool    { return r.opened() && r.confirmed == r.view().generation }
func (r *replica) stepDown()        { r.leads, r.fortified, r.confirmed = false, 0, 0 }
func (r *replica) fence(e uint8)    { r.accepted, r.follows, r.leading = e, 0, leading{} }

type state struct {
	committed         logID
	promised          records // acknowledged, or readable at a leader
	n, writes, losses uint8
	topEpoch          uint8 // of the latest leader that has served
	r                 [maxReplicas]replica
}

// world is a state, its bounds and its network.
type world struct {
	state
	bounds
	wild, patient bool
	moves         bool // planned moves and hand-overs happen
	reshape       bool // wild steps also change the numbers of copies and witnesses
	site          [maxReplicas]int
	down          set
	cut           [maxReplicas]set
	exposed       set // in-sync copies that lack an acknowledged write
	violation     string
	stalledLogs   set // replicas whose range gets no entries, although their storage replicates
	history
}

type bounds struct {
	copies, minCopies                  int
	terms, generations, records, disks uint8
	replicas                           uint8
	leases                             bool // false: any replica votes at any time, and only the data is checked
}

func start(b bounds) *world {
	entries = entries[:0]
	clear(numbers)
	w := &world{bounds: b}
	w.n, w.promised, w.topEpoch = uint8(b.copies+1), 1, 1
	d := descriptor{
		generation: 1,
		epoch:      1,
		voters:     only(b.copies+1) - 1,
		witnesses:  only(b.copies),
		inSync:     only(b.copies) - 1,
	}
	intern(entry{term: 1, descriptor: d})
	l := &w.r[0]
	for i := range b.copies {
		w.site[i], w.r[i] = i%2, replica{term: 1, data: 1, accepted: 1, follows: 1}
		l.match[i] = 1
	}
	w.site[b.copies], w.r[b.copies].term = 2, 1
	l.leads, l.confirmed, l.follows, l.rule.voters, l.inForce.voters = true, 1, 0, d.inSync, d.inSync
	l.epoch, l.generation, l.open, l.acked = 1, 1, true, 1
	if converting {
		w.startWithMajorities()
	}
	return w
}

func (w *world) reaches(i, j int) bool { return !w.down.has(i) && !w.down.has(j) && !w.cut[i].has(j) }

func (w *world) those(f func(j int, r *replica) bool) (s set) {
	for j := range int(w.n) {
		if f(j, &w.r[j]) {
			s |= only(j)
		}
	}
	return s
}

func (w *world) reachable(i int) set {
	return w.those(func(j int, _ *replica) bool { return w.reaches(i, j) })
}

func (w *world) leased(i int) bool {
	return w.r[i].leads && w.r[i].view().quorum(w.r[i].fortified|only(i))
}

func (w *world) serves(i int) bool {
	return w.r[i].open && w.r[i].epoch == w.r[i].term && w.leased(i)
}

// holders returns the copies that, as far as leader i knows, have these records.
func (w *world) holders(i int, x records) set {
	return only(i) | w.those(func(j int, _ *replica) bool { return w.r[i].match[j].holds(x) })
}
