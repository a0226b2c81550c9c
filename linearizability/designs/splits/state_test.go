package splits

import (
	"fmt"
	"math/bits"
)

// kind is the kind of a shard group.
type kind string

const (
	majority kind = "majority"
	async    kind = "async"
	witness  kind = "witness" // nodes 0 and 1 have data, and a write needs all copies of the in-sync set
	owner    kind = "owner"   // no data
)

const (
	nodes     = 4
	keys      = 5
	maxRanges = 12
	maxShards = 40
	slots     = 2 * keys
	noNode    = -1
)

// set is a set of nodes, or a span of keys.
type set uint8

func one(i int) set          { return 1 << i }
func (s set) has(i int) bool { return s&one(i) != 0 }
func (s set) len() int       { return bits.OnesCount8(uint8(s)) }

func (s set) majority() int { return s.len()/2 + 1 }
func (s set) first() int    { return bits.TrailingZeros8(uint8(s)) }

// writes is a set of writes. Write i is for key i%keys.
type writes uint64

func writesOf(span set) writes { return writes(span) * ((1<<(64/keys*keys) - 1) / (1<<keys - 1)) }

type position struct{ epoch, offset int }

func (p position) below(q position) bool {
	return p.epoch < q.epoch || p.epoch == q.epoch && p.offset < q.offset
}

// part is a source or a result of a cut.
type part struct {
	shard int
	span  set
	at    position
}

type origin struct {
	from, to []part
	gen      int
}

type descriptor struct {
	rangeID, shard, gen     int
	span                    set
	voters, learner, inSync set
	floor                   int // an epoch is the floor plus the Raft term
	epoch, leader           int
	closed                  bool
	at                      position // if closed
	origin                  *origin
	acceptLoss              bool
	settled                 bool
	frozenFor, intoGen      int         // the left range and its generation; 0: not frozen
	right                   *descriptor // created by the entry that wrote this descriptor
}

func (d *descriptor) members() set { return d.voters | d.learner }

type verb int

const (
	open verb = iota + 1
	settle
	split
	freeze
	merge
)

type command struct {
	verb             verb
	gen, epoch, node int
	at               position
	leftSpan         set
	other, otherGen  int
	planned          bool   // open: the leader is at the closing position
	data             writes // open: what it holds, for the checks
}

type held struct {
	at    position
	whole bool
}

// leadership is the memory of a range's Raft leader: meta/shards/leadership.Copy.
type leadership struct {
	shard, epoch           int
	answered               set
	held                   [nodes]held
	opened, called, serves bool
	plan                   command
	prepared               set
	stopping, proposed     bool
}

type raft struct {
	log          []descriptor
	pending      []command
	term, leader int
	next         int // the leader resigns, for this node if it is not noNode
	resigns      bool
	published    int
	merged       bool
	leadership
}

func (r *raft) last() *descriptor { return &r.log[len(r.log)-1] }

// shardCopy is a copy in the database.
type shardCopy struct {
	exists, whole, lost, copying bool
	span                         set
	at                           position
	data                         writes
	slot                         int // in the lease file; 0: none

	epoch, source int // source is the node itself if it leads
	open          bool
	voters        set
	match         [nodes]position
	holds         [nodes]writes
}

// claim is a node's durable record of a copy. It survives the loss of the database's disk.
type claim struct {
	span         set // empty: there is no claim
	gen          int
	mayHaveAcked bool // so a missing copy is lost, and not new
	uncuttable   bool // the latest decision was to keep the copy without cutting it; not durable
}

// loan is an entry of the lease file.
type loan struct {
	epoch, rangeID int
	recalled       bool
}

type node struct {
	down     bool
	applied  [maxRanges]int // length of the applied log; 0: no replica
	term     [maxRanges]int
	claims   [maxShards]claim
	cuts     []cutCall // calls of Cut that have not reached the storage yet
	accepted [maxShards]int
	copies   [maxShards]shardCopy
	file     [slots + 1]loan
}

type route struct{ shard, epoch, node int }

type world struct {
	kind    kind
	mistake mistake
	random  uint64
	trace   bool
	calm    bool
	moves   bool
	changed bool // since the last check, in a way that can break an invariant

	ranges  []*raft // from 1
	shards  int
	created int // shards that the group was created with
	nodes   [nodes]node
	routes  [keys]route
	refuses set // PrepareCut and Cut fail
	broken  set // only Cut fails
	mayLose bool

	disaster            disaster // after it has happened
	salvage             writes   // what the disaster has left
	lostDisk            bool
	written             [keys]int
	acked, lost, aside  writes
	lastEpoch, lastLead [keys]int
	served              set // keys written since the faults ended
	count               *counts
}

type counts struct{ runs, splits, merges, cuts, lateCuts, drops, moves, elections, disks, dead, recoveries int }

type violation string

func fail(format string, args ...any) { panic(violation(fmt.Sprintf(format, args...))) }

func (w *world) wrong(m mistake) bool { return w.mistake == m }

// pick is splitmix64.
func (w *world) pick(n int) int {
	w.random += 0x9e3779b97f4a7c15
	z := (w.random ^ w.random>>30) * 0xbf58476d1ce4e5b9
	z = (z ^ z>>27) * 0x94d049bb133111eb
	return int((z ^ z>>31) >> 33 % uint64(n))
}

// say prints a step. Callers check w.trace first, because the arguments would allocate.
func (w *world) say(format string, args ...any) { fmt.Printf(format+"\n", args...) }

func (w *world) up() (s set) {
	for n := range nodes {
		if !w.nodes[n].down {
			s |= one(n)
		}
	}
	return s
}

func (w *world) quorum(d *descriptor) bool { return (d.voters & w.up()).len() >= d.voters.majority() }

// anyRange returns a range that exists.
func (w *world) anyRange() *raft {
	for {
		if r := w.ranges[1+w.pick(len(w.ranges)-1)]; !r.merged {
			return r
		}
	}
}

// anyCopy returns a copy on a node that is up, or nil.
func (w *world) anyCopy() (n, shard int, c *shardCopy) {
	n = w.pick(nodes)
	seen := 0
	for s := 1; s <= w.shards && !w.nodes[n].down; s++ {
		if o := &w.nodes[n].copies[s]; o.exists {
			seen++
			if w.pick(seen) == 0 {
				shard, c = s, o
			}
		}
	}
	return n, shard, c
}

// view returns the descriptor that a node has applied, or nil.
func (w *world) view(n, rangeID int) *descriptor {
	if i := w.nodes[n].applied[rangeID]; i > 0 {
		return &w.ranges[rangeID].log[i-1]
	}
	return nil
}

// local returns the node's descriptor that contains a key, or nil.
func (w *world) local(n, key int) *descriptor {
	for id := 1; id < len(w.ranges); id++ {
		if d := w.view(n, id); d != nil && d.span.has(key) {
			return d
		}
	}
	return nil
}

// lookup returns the newest descriptor of a key in the index.
func (w *world) lookup(key int) (d *descriptor) {
	for _, r := range w.ranges[1:] {
		if r.published > 0 {
			if o := &r.log[r.published-1]; o.span.has(key) && (d == nil || o.gen > d.gen) {
				d = o
			}
		}
	}
	return d
}
