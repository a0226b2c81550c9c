package allocator

import (
	"fmt"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// The defaults follow CockroachDB and TiKV's PD wherever those systems have a similar setting.
const (
	defaultReplicas    = 3
	systemReplicas     = 5 // Cairn's own keyspaces: everything else depends on them
	systemAtLeast      = 3
	defaultFailedAfter = 5 * time.Minute
	systemFailedAfter  = 30 * time.Second
	// This limit is low, because each replica arrives as a snapshot that competes with the writes of both nodes.
	defaultMovesPerNode = 2
	defaultMoves        = 64
	defaultImbalance    = 0.05
	// Just below a third, so that the loss of one zone in three limits replacements to trials (guard.go).
	defaultFailedShare = 0.3
	defaultFailedTier  = "zone"
	defaultSlowAfter   = 10 * time.Minute
	defaultSlowShare   = 0.1
)

// DefaultPolicy returns the default policy, which gives each range three voters. Cairn's system keyspaces get five
// voters once there are five nodes, and their lost replicas are replaced sooner.
func DefaultPolicy() Policy {
	var p Policy
	p.EnsureDefaults()
	return p
}

// EnsureDefaults fills in fields that are not set. A keyspace's placement inherits Replicas and FailedAfter from
// Default. In a cluster it inherits the constraints too: meta/scheduler.Policies copies them.
func (p *Policy) EnsureDefaults() {
	setDefault(&p.Default.Replicas, defaultReplicas)
	setDefault(&p.Default.FailedAfter, defaultFailedAfter)
	setDefault(&p.MovesPerNode, defaultMovesPerNode)
	setDefault(&p.Moves, defaultMoves)
	setDefault(&p.SlowAfter, defaultSlowAfter)
	setDefault(&p.Imbalance, defaultImbalance)
	setDefault(&p.SlowShare, defaultSlowShare)
	setDefault(&p.FailedShare, defaultFailedShare)
	if p.FailedTier == "" {
		p.FailedTier = defaultFailedTier
	}
	keyspaces := make(map[base.KeyspaceID]Placement, len(p.Keyspaces)+3)
	for k, v := range p.Keyspaces {
		keyspaces[k] = v
	}
	for k := base.KeyspaceRoot; k <= base.KeyspaceSys; k++ {
		system := keyspaces[k]
		if system.Replicas == 0 {
			system.Replicas, system.AtLeast = systemReplicas, systemAtLeast
		}
		setDefault(&system.FailedAfter, min(systemFailedAfter, p.Default.FailedAfter))
		keyspaces[k] = system
	}
	for k, v := range keyspaces {
		setDefault(&v.Replicas, p.Default.Replicas)
		setDefault(&v.FailedAfter, p.Default.FailedAfter)
		keyspaces[k] = v
	}
	p.Keyspaces = keyspaces
}

func setDefault[T ~int | ~int64 | ~float64](v *T, otherwise T) {
	if *v == 0 {
		*v = otherwise
	}
}

// KeyspaceError reports that the placement of a keyspace is invalid.
type KeyspaceError struct {
	Keyspace base.KeyspaceID
	Err      error
}

func (e *KeyspaceError) Error() string { return fmt.Sprintf("keyspace %s: %v", e.Keyspace, e.Err) }
func (e *KeyspaceError) Unwrap() error { return e.Err }

// Validate returns an error if the policy contradicts itself. CheckPlacement tests it against the nodes of a cluster.
func (p *Policy) Validate() error {
	switch {
	case p.MovesPerNode < 1, p.Moves < 1:
		return fmt.Errorf("moves and moves_per_node: must be at least 1")
	case p.Imbalance <= 0:
		return fmt.Errorf("imbalance: must be above 0")
	case p.FailedShare <= 0 || p.FailedShare > 1, p.SlowShare <= 0 || p.SlowShare > 1:
		return fmt.Errorf("failed_share and slow_share: must be above 0 and at most 1")
	}
	if err := p.Default.Validate(); err != nil {
		return err
	}
	for k, v := range p.Keyspaces {
		if err := v.Validate(); err != nil {
			return &KeyspaceError{Keyspace: k, Err: err}
		}
	}
	for id, v := range p.Ranges {
		if err := v.Validate(); err != nil {
			return fmt.Errorf("%s: %w", id, err)
		}
	}
	return nil
}

// Validate returns an error if the placement contradicts itself.
func (p *Placement) Validate() error {
	if p.Replicas < 1 || p.Replicas >= base.MaxReplicas {
		return fmt.Errorf("replicas: %d is not between 1 and %d", p.Replicas, base.MaxReplicas-1)
	}
	if p.AtLeast < 0 || p.AtLeast > p.Replicas {
		return fmt.Errorf("minimum number of replicas: %d is not between 0 and %d", p.AtLeast, p.Replicas)
	}
	if n := max(len(p.Constraints), len(p.WitnessConstraints), len(p.ObserverConstraints)); n > MaxConstraints {
		return fmt.Errorf("%d constraints: at most %d are allowed", n, MaxConstraints)
	}
	if n := len(p.Leaders); n > MaxConstraints {
		return fmt.Errorf("%d preferences for leaders: at most %d are allowed", n, MaxConstraints)
	}
	if all := p.Replicas + p.Witnesses + p.Observers; all >= base.MaxReplicas {
		return fmt.Errorf("%d replicas of all kinds: at most %d are allowed", all, base.MaxReplicas-1)
	}
	for _, c := range append(append([]Constraint(nil), p.Constraints...), p.Leaders...) {
		switch {
		case c.Value == "":
			return fmt.Errorf("constraint %s: no value", c)
		case c.Kind > Preferred:
			return fmt.Errorf("constraint %s: unknown kind %d", c, c.Kind)
		case c.Replicas < 0 || c.Replicas > p.Replicas:
			return fmt.Errorf("constraint %s: exceeds the %d replicas of the placement", c, p.Replicas)
		}
	}
	return nil
}

// String returns the constraint in the form that ParseConstraint reads, such as +region=eu:2.
func (c Constraint) String() string {
	s := string("+-~?"[min(int(c.Kind), 3)])
	if c.Key != "" {
		s += c.Key + "="
	}
	s += c.Value
	if c.Replicas > 0 {
		s += fmt.Sprintf(":%d", c.Replicas)
	}
	return s
}
