package sim

import (
	"math"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// class is the purpose of a frame. A fault may affect only some classes.
type class uint8

const (
	classRaft    class = iota // may be lost, duplicated, reordered
	classControl              // requests of nodes and clients: in order, like TCP
	classBulk                 // snapshots
	classSupport              // store-level support: like classRaft
	numClasses
)

// network delivers frames between nodes and clients. The last endpoint represents all clients.
type network struct {
	world *world
	plan  NetworkPlan
	rand  *base.Rand
	links [][]link // [from][to]
}

// link is one direction of the connection between two endpoints.
type link struct {
	cuts      [numClasses]int // number of active faults that cut the link, by class
	holds     int             // number of active faults that hold back its frames
	held      []func()        // frames held back, at most holdLimit
	delay     time.Duration
	jitter    time.Duration
	loss      int // per million frames, in addition to the plan
	duplicate int
	reorder   int
	damage    int                       // frames with entries in which a bit changes, per million
	last      [numClasses]time.Duration // arrival time of the latest frame: the next one arrives later
}

// messageBytes is the nominal size of a request or response that the simulator does not encode.
const messageBytes = 64

// holdLimit is the maximum number of frames that a link holds back, like the buffers of a connection.
const holdLimit = 4096

func newNetwork(w *world, plan NetworkPlan, endpoints int) *network {
	n := &network{world: w, plan: plan, rand: w.randomStream("network")}
	for range endpoints {
		n.links = append(n.links, make([]link, endpoints))
	}
	return n
}

// clientEndpoint returns the endpoint of all clients.
func (n *network) clientEndpoint() int { return len(n.links) - 1 }

// exponential draws from an exponential distribution, limited to ten times the mean.
func exponential(r *base.Rand, mean time.Duration) time.Duration {
	if mean <= 0 {
		return 0
	}
	u := (float64(r.Uint64()>>11) + 1) / (1 << 53) // (0, 1]
	return min(time.Duration(-math.Log(u)*float64(mean)), 10*mean)
}

// chance returns true with a probability of perMillion / 1,000,000.
func chance(r *base.Rand, perMillion int) bool {
	return perMillion > 0 && r.Int63n(1_000_000) < int64(perMillion)
}

func lossy(c class) bool { return c == classRaft || c == classSupport }

// send delivers a frame by calling arrive, twice if it is duplicated. It returns false if the frame is known to be
// lost.
func (n *network) send(from, to int, c class, size int, arrive func()) bool {
	l := &n.links[from][to]
	if l.cuts[c] > 0 || lossy(c) && chance(n.rand, n.plan.Loss+l.loss) {
		n.world.count("frames lost")
		return false
	}
	n.deliver(l, c, arrive)
	if lossy(c) && chance(n.rand, n.plan.Duplicate+l.duplicate) {
		n.world.count("frames duplicated")
		n.deliver(l, c, arrive)
	}
	return true
}

func (n *network) deliver(l *link, c class, arrive func()) {
	at := n.world.now + n.plan.Delay + l.delay + exponential(n.rand, n.plan.Jitter+l.jitter)
	if lossy(c) && chance(n.rand, n.plan.Reorder+l.reorder) {
		n.world.count("frames reordered")
		at += exponential(n.rand, 4*(n.plan.Delay+n.plan.Jitter+l.delay))
	} else {
		at = max(at, l.last[c]+1)
		l.last[c] = at
	}
	n.world.queue.put(at, func() {
		switch {
		case l.cuts[c] > 0: // the link was cut while it was in flight
			n.world.count("frames lost")
		case l.holds > 0 && len(l.held) < holdLimit:
			l.held = append(l.held, arrive)
		default:
			arrive()
		}
	})
}

// isOpen reports whether a link carries frames of a class.
func (n *network) isOpen(from, to int, c class) bool { return n.links[from][to].cuts[c] == 0 }

// cut drops all frames of the given classes in one direction until mend is called as often as cut.
func (n *network) cut(from, to int, cs ...class) {
	for _, c := range cs {
		n.links[from][to].cuts[c]++
	}
}

func (n *network) mend(from, to int, cs ...class) {
	for _, c := range cs {
		n.links[from][to].cuts[c]--
	}
}

// hold holds back all frames in one direction until release, which delivers them in order.
func (n *network) hold(from, to int) { n.links[from][to].holds++ }

func (n *network) release(from, to int) {
	l := &n.links[from][to]
	l.holds--
	if l.holds > 0 {
		return
	}
	held := l.held
	l.held = nil
	for _, arrive := range held {
		arrive()
	}
}
