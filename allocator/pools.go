package allocator

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/cairndb/cairn/internal/base"
)

// A node has pools: its volumes, and perhaps its memory. A new replica must fit into every pool from which it takes
// space. The planner and the receiving node (meta/scheduler) both ask Pool.Lack, so they agree on what fits.

// Pool is a limited amount of space on one node. Several storages and Cairn's store may share it.
type Pool struct {
	ID             string // unique on its node
	Uses           []Use
	Capacity, Used int64 // bytes; Capacity > 0
	// Promised means that Used is what servers may come to use, and not what they use now. Such a pool needs no margin
	// for growth.
	Promised bool `json:",omitzero"`
}

// Use is a purpose for which the storage of a group takes space from a pool. The zero Use is Cairn's store.
type Use struct{ Group, Name string }

// UseData is the name of the use from which a shard without Needs takes its size. It equals shard.UseData.
const UseData = "data"

// Need is the space that one copy of a shard takes for a use.
type Need struct {
	Use   string
	Bytes int64
}

// Demand is the space that one replica takes. The zero Demand is that of a witness.
type Demand struct {
	Group string // empty if the data is in Cairn's store
	Bytes int64
	Needs []Need // replaces Bytes, unless it is empty
}

// These are shares of a disk. The gaps between them keep a replica that has just fitted from being abandoned or shed.
const (
	// fullShare is the most that a new replica may fill. Compactions, logs and growth need the rest.
	fullShare = 0.9
	// criticalShare is the usage at which a copy that is still arriving is abandoned.
	criticalShare = 0.95
	// sheddingShare is the usage above which a node moves replicas away.
	sheddingShare = 0.97
)

// Limit returns the usage that a new replica must not exceed.
func (p *Pool) Limit() int64 { return p.threshold(fullShare) }

// Critical returns the usage above which a copy that is still arriving is abandoned.
func (p *Pool) Critical() int64 { return p.threshold(criticalShare) }

// Room returns the space that is left for new replicas.
func (p *Pool) Room() int64 { return max(0, p.Limit()-p.Used) }

// Share returns the bytes that a replica takes from the pool, and whether the replica depends on the pool at all. Every
// replica depends on the store, which has its Raft state.
func (p *Pool) Share(d Demand) (bytes int64, depends bool) {
	for _, u := range p.Uses {
		switch {
		case u.Group != d.Group:
			depends = depends || u.Group == ""
		case d.Group == "", len(d.Needs) == 0 && u.Name == UseData:
			bytes, depends = bytes+d.Bytes, true
		case len(d.Needs) == 0:
			depends = true
		default:
			for _, need := range d.Needs {
				if need.Use == u.Name {
					bytes, depends = bytes+need.Bytes, true
				}
			}
		}
	}
	return bytes, depends
}

// Lack explains why a replica does not fit beside the bytes that are reserved for others, or returns "" if it fits.
// Messages put the node's name in front of the result.
func (p *Pool) Lack(d Demand, reserved int64) string {
	if p.fits(d, reserved) {
		return ""
	}
	need, _ := p.Share(d)
	if need == 0 {
		return fmt.Sprintf("has too little %s: %d%% of %s are taken or reserved", p.Describe(),
			100*(p.Used+reserved)/p.Capacity, formatBytes(p.Capacity))
	}
	text := fmt.Sprintf("has too little %s: a copy needs %s, and there is room for %s",
		p.Describe(), formatBytes(need), formatBytes(p.Room()-reserved))
	if p.Used > p.Limit() {
		text += fmt.Sprintf(" (%d%% of %s are taken)", p.Percent(), formatBytes(p.Capacity))
	} else if reserved > 0 {
		text += fmt.Sprintf(" (%s are reserved for other copies)", formatBytes(reserved))
	}
	return text
}

// Percent returns the usage, rounded down.
func (p *Pool) Percent() int64 { return int64(100 * float64(p.Used) / float64(p.Capacity)) }

// Describe names the pool for operators, as in "disk space for pg data and pg wal", or "memory for cache".
func (p *Pool) Describe() string {
	if p.Promised {
		return "memory for " + p.Purpose()
	}
	return "disk space for " + p.Purpose()
}

// Purpose lists the uses of the pool, as in "the store, pg data and pg wal". For memory, it lists only the groups.
func (p *Pool) Purpose() string {
	names := make([]string, len(p.Uses))
	for i, u := range p.Uses {
		names[i] = u.String()
		if p.Promised {
			names[i] = u.Group
		}
	}
	if last := len(names) - 1; last > 0 {
		return strings.Join(names[:last], ", ") + " and " + names[last]
	}
	return strings.Join(names, "")
}

// HasStore reports whether Cairn's store is in the pool.
func (p *Pool) HasStore() bool { return slices.Contains(p.Uses, Use{}) }

func (u Use) String() string { return cmp.Or(strings.TrimSpace(u.Group+" "+u.Name), "the store") }

// StorePool returns the pool of a node whose store has a volume to itself.
func StorePool(used, capacity int64) Pool {
	return Pool{ID: "store", Uses: []Use{{}}, Capacity: capacity, Used: used}
}

func (p *Pool) fits(d Demand, reserved int64) bool {
	need, depends := p.Share(d)
	return !depends || p.Used+reserved+need <= p.Limit()
}

// threshold returns a share of the capacity. For a promised pool, it scales the shares so that fullShare is all of it.
func (p *Pool) threshold(share float64) int64 {
	if p.Promised {
		share /= fullShare
	}
	return int64(share * float64(p.Capacity))
}

func formatBytes(n int64) string { return base.FormatBytes(uint64(max(0, n))) }
