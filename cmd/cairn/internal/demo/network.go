package demo

import (
	"context"
	"errors"
	"maps"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/internal/platform"
)

// network carries all connections to the processes of a database, so that it can cut a zone off without privileges.
// Each process advertises the address of a relay, which forwards to the address at which the process listens. The
// kernel tells the relay which process has opened a connection. Clients are in no zone.
//
// A cut is silent, like a broken cable: the relays hold all data that would cross it, and deliver it when it heals.
type network struct {
	zonesOfProcesses func() map[int]string // by process ID

	mu      sync.Mutex
	cut     map[string]bool // the zones that are cut off; the map is replaced instead of changed
	changed chan struct{}   // is closed when cut is replaced

	lookupMu sync.Mutex
	origins  map[platform.Connection]string // the zone of each connection's process at the time lookedUp
	lookedUp time.Time
}

// link is a connection through a relay.
type link struct {
	dialer   platform.Connection
	accepted time.Time
	to       string // zone

	mu          sync.Mutex
	from        string // zone
	isFromKnown bool
}

func newNetwork(zonesOfProcesses func() map[int]string) *network {
	return &network{zonesOfProcesses: zonesOfProcesses, cut: map[string]bool{}, changed: make(chan struct{})}
}

// cutOff separates a zone from the other zones, and from the clients.
func (n *network) cutOff(zone string) error {
	// One search finds the origins of all existing links, so the cut does not delay those that it spares.
	n.lookupMu.Lock()
	err := n.lookUpOrigins()
	n.lookupMu.Unlock()
	if err != nil {
		return err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	cut := maps.Clone(n.cut)
	cut[zone] = true
	n.replaceCut(cut)
	return nil
}

// heal ends all cuts.
func (n *network) heal() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.replaceCut(map[string]bool{})
}

func (n *network) replaceCut(cut map[string]bool) {
	close(n.changed)
	n.cut, n.changed = cut, make(chan struct{})
}

// cutZones returns the zones that are cut off, and a channel that is closed when they change.
func (n *network) cutZones() (map[string]bool, <-chan struct{}) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.cut, n.changed
}

// relay forwards the connections of a listener to a process in a zone. When ctx ends, it closes the listener and the
// connections.
func (n *network) relay(ctx context.Context, l net.Listener, target, zone string) error {
	context.AfterFunc(ctx, func() { _ = l.Close() }) // ends the loop
	for {
		conn, err := l.Accept()
		if errors.Is(err, net.ErrClosed) {
			return nil
		} else if err != nil {
			return err
		}
		go n.forward(ctx, conn, target, zone)
	}
}

func (n *network) forward(ctx context.Context, in net.Conn, target, zone string) {
	defer in.Close()
	l := &link{accepted: time.Now(), to: zone}
	l.dialer.LocalPort, l.dialer.RemotePort = portOf(in.RemoteAddr().String()), portOf(in.LocalAddr().String())
	if !n.awaitPassage(ctx, l) {
		return
	}
	out, err := new(net.Dialer).DialContext(ctx, "tcp", target)
	if err != nil {
		return // the process does not listen yet
	}
	defer out.Close()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	pass := func(dst, src net.Conn) {
		defer stop()
		buf := make([]byte, relayBytes)
		for {
			size, err := src.Read(buf)
			if !n.awaitPassage(ctx, l) || err != nil { // the end of a connection does not cross a cut either
				return
			}
			if _, err := dst.Write(buf[:size]); err != nil {
				return
			}
		}
	}
	go pass(in, out)
	go pass(out, in)
	<-ctx.Done()
}

// awaitPassage waits until no cut separates the ends of a link. It returns false if the link must be dropped.
func (n *network) awaitPassage(ctx context.Context, l *link) bool {
	for began := time.Now(); ; {
		cut, changed := n.cutZones()
		if len(cut) == 0 {
			return true
		}
		from, isKnown := n.originOf(l)
		if isKnown && (from == l.to || !cut[from] && !cut[l.to]) {
			return true
		}
		select {
		case <-changed:
		case <-time.After(maxHold - time.Since(began)):
			return false
		case <-ctx.Done():
			return false
		}
	}
}

// originOf returns the zone of the process that has opened a link. It is unknown if that process has closed the link.
func (n *network) originOf(l *link) (zone string, isKnown bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	// A search may miss a connection, so a second one follows.
	for after, tries := l.accepted, 0; !l.isFromKnown && tries < 2; tries++ {
		l.from, l.isFromKnown = n.originsAfter(after)[l.dialer]
		after = time.Now()
	}
	return l.from, l.isFromKnown
}

// originsAfter returns the result of a search that began after a time, or nil if the search has failed.
func (n *network) originsAfter(after time.Time) map[platform.Connection]string {
	for {
		n.lookupMu.Lock()
		wait := time.Until(n.lookedUp.Add(lookupInterval))
		if !n.lookedUp.After(after) && wait <= 0 {
			_ = n.lookUpOrigins() // a link without an origin is held
		}
		origins, isRecent := n.origins, n.lookedUp.After(after)
		n.lookupMu.Unlock()
		if isRecent {
			return origins
		}
		<-time.After(wait) // limits the rate of searches
	}
}

// lookUpOrigins replaces n.origins. The caller holds n.lookupMu.
func (n *network) lookUpOrigins() error {
	n.origins, n.lookedUp = nil, time.Now()
	zones := n.zonesOfProcesses()
	owners, err := platform.ConnectionOwners(slices.Collect(maps.Keys(zones)))
	if err != nil {
		return err
	}
	n.origins = map[platform.Connection]string{}
	for connection, pid := range owners {
		n.origins[connection] = zones[pid]
	}
	return nil
}
