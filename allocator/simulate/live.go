package simulate

import (
	"cmp"
	"errors"
	"maps"
	"slices"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

// Live is the state of a live cluster.
type Live struct {
	Nodes  []Node
	Ranges []allocator.Range // ascending
	Names  map[base.KeyspaceID]string
	Policy *allocator.Policy // nil: the default
}

// Load makes a scenario start from a live cluster. The scenario contributes events, expectations and policy settings,
// which override those of the cluster. It must have no nodes or keyspaces.
//
// The simulation models only voters with data. It leaves out observers, and shards with an in-sync set.
func (s *Scenario) Load(l Live) error {
	if len(s.Nodes) > 0 || len(s.Keyspaces) > 0 {
		return errors.New("initial nodes and keyspaces come from the live cluster: " +
			"remove them from the scenario, or add nodes in an event, as in: at 1m add 3 nodes zone=d")
	}
	if l.Policy != nil {
		s.Policy = *l.Policy
	}
	if err := applyPolicy(&s.Policy, s.policySet); err != nil {
		return err
	}
	s.Nodes = l.Nodes
	s.Ranges = slices.DeleteFunc(slices.Clone(l.Ranges), func(r allocator.Range) bool { return r.MinCopies > 0 })
	s.Policy.Default.Observers = 0
	s.Policy.Keyspaces, s.Policy.Ranges = withoutObservers(s.Policy.Keyspaces), withoutObservers(s.Policy.Ranges)
	for id, name := range l.Names {
		placement, ok := s.Policy.Keyspaces[id]
		if !ok {
			placement = s.Policy.Default
		}
		s.Keyspaces = append(s.Keyspaces, Keyspace{Name: name, ID: id, Placement: placement})
	}
	slices.SortFunc(s.Keyspaces, func(a, b Keyspace) int { return cmp.Compare(a.ID, b.ID) })
	return nil
}

// withoutObservers returns placements that ask for no observers.
func withoutObservers[K comparable](placements map[K]allocator.Placement) map[K]allocator.Placement {
	placements = maps.Clone(placements)
	for k, p := range placements {
		p.Observers = 0
		placements[k] = p
	}
	return placements
}
