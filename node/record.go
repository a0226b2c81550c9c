package node

import (
	"fmt"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/events"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
)

// eventObserver records events on behalf of the store and the transport, which are in lower layers and cannot import
// node/events. It is safe for concurrent use.
type eventObserver struct {
	events *events.Log

	mu      sync.Mutex
	leading map[base.RangeID]uint64 // the term, for each range that this node leads
	down    map[base.NodeID]bool
}

func newEventObserver(l *events.Log) *eventObserver {
	return &eventObserver{events: l, leading: make(map[base.RangeID]uint64), down: make(map[base.NodeID]bool)}
}

// OnReplicaChanged implements store.ReplicaObserver. It skips shards, because node/shards records their leader changes.
func (o *eventObserver) OnReplicaChanged(c raftgroup.StateChange) {
	if c.Woken || c.Descriptor.GetShard() != nil {
		return
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	e := clusterpb.Event{
		Kind:      clusterpb.Kind_KIND_ELECTION,
		RangeId:   uint64(c.Range),
		UserRange: base.KeyspaceID(c.Descriptor.GetKeyspaceId()) > base.KeyspaceDefault,
	}
	switch term, led := o.leading[c.Range]; {
	case c.Role == raftgroup.Leader && c.Term != term:
		o.leading[c.Range], e.Message = c.Term, fmt.Sprintf("became the leader in term %d", c.Term)
		if c.Failover.Node != 0 {
			e.Message, e.PeerNodeId = e.Message+": "+store.FailoverEvidence(c.Failover), uint64(c.Failover.Node)
			e.Detail, e.DurationMicros = store.FailoverDetail(c.Failover), c.Failover.Silence.Microseconds()
		}
	case c.Role != raftgroup.Leader && led:
		delete(o.leading, c.Range)
		e.Message, e.PeerNodeId = fmt.Sprintf("stopped leading after term %d", term), uint64(c.LeaderNode)
	default:
		return
	}
	o.events.Record(&e)
}

// PeerUp implements transport.PeerObserver.
func (o *eventObserver) PeerUp(node base.NodeID) {
	o.onPeer(node, false /* down */, "is reachable again")
}

// PeerDown implements transport.PeerObserver.
func (o *eventObserver) PeerDown(node base.NodeID, reason error) {
	o.onPeer(node, true /* down */, "is unreachable: "+status.Convert(reason).Message())
}

func (o *eventObserver) onPeer(node base.NodeID, down bool, what string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.down[node] != down {
		o.down[node] = down
		detail := clusterpb.Detail_DETAIL_REACHABLE
		if down {
			detail = clusterpb.Detail_DETAIL_UNREACHABLE
		}
		o.events.Record(&clusterpb.Event{
			Kind:       clusterpb.Kind_KIND_HEALTH,
			Detail:     detail,
			PeerNodeId: uint64(node),
			Message:    node.String() + " " + what,
		})
	}
}

// recordServing returns a function that records an event and then calls setServing.
func (n *Node) recordServing(l *events.Log) func(bool) {
	var hasServed atomic.Bool
	return func(ok bool) {
		detail, message := clusterpb.Detail_DETAIL_FENCED, "stopped serving clients"
		if ok {
			message = fmt.Sprintf("serves clients (version %s, incarnation %d)", n.cfg.Version, n.disk.Incarnation())
			switch servedBefore := hasServed.Swap(true); {
			case servedBefore:
				detail = clusterpb.Detail_DETAIL_RESUMED
			case n.disk.Incarnation() == 1:
				detail = clusterpb.Detail_DETAIL_JOINED
			default:
				detail = clusterpb.Detail_DETAIL_RESTARTED
			}
		}
		l.Record(&clusterpb.Event{Kind: clusterpb.Kind_KIND_HEALTH, Detail: detail, Message: message})
		n.setServing(ok)
	}
}
