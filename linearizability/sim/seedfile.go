package sim

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
)

// SeedFile is a plan that failed once, kept for replay.
type SeedFile struct {
	// Found describes the bug that the plan revealed, and Fixed describes how it was fixed.
	Found, Fixed string
	// Checker is the check that reported the violation, by its name at that time.
	Checker string
	Plan    *Plan
}

// VersionError is returned for a file with a different plan version.
type VersionError struct{ Have, Want int }

func (e *VersionError) Error() string {
	return fmt.Sprintf("plan version %d is not supported (want %d): shrink the seed again with this simulator",
		e.Have, e.Want)
}

// ReadSeedFile reads a seed file. Unknown fields are errors, since they would change the run.
func ReadSeedFile(path string) (*SeedFile, error) {
	raw, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	f, err := decodeSeedFile(raw)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return f, nil
}

func decodeSeedFile(raw []byte) (*SeedFile, error) {
	var head struct{ Plan struct{ Version int } }
	if err := json.Unmarshal(raw, &head); err != nil {
		return nil, err
	}
	if v := head.Plan.Version; v != PlanVersion {
		return nil, &VersionError{v, PlanVersion}
	}
	f := &SeedFile{}
	d := json.NewDecoder(bytes.NewReader(raw))
	d.DisallowUnknownFields()
	if err := d.Decode(f); err != nil {
		return nil, err
	}
	return f, f.Plan.Validate()
}

// Write writes the file.
func (f *SeedFile) Write(path string) error {
	raw, err := json.MarshalIndent(f, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(path, append(raw, '\n'), 0o644)
}

// Limits of a plan. Larger plans would run for hours.
const (
	maxNodes, maxRanges, maxClients = 15, 20, 100
	maxFaults                       = 10_000
)

// Validate returns all errors of a plan.
func (p *Plan) Validate() error {
	var errs []error
	bad := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	if p.Version != PlanVersion {
		errs = append(errs, &VersionError{p.Version, PlanVersion})
	}
	if p.Nodes < 3 || p.Nodes > maxNodes {
		bad("%d nodes: need 3 to %d", p.Nodes, maxNodes)
	}
	if p.Ranges < 1 || p.Ranges > maxRanges || len(p.Workload) != p.Ranges {
		bad("%d ranges, %d workloads: need 1 to %d ranges with one workload each", p.Ranges, len(p.Workload), maxRanges)
	}
	if p.Clients < 1 || p.Clients > maxClients || p.Ops < 0 || p.Length <= 0 || p.Think <= 0 {
		bad("invalid clients (%d), operations (%d), length (%s) or think time (%s)",
			p.Clients, p.Ops, p.Length, p.Think)
	}
	if len(p.Faults) > maxFaults {
		bad("%d faults: at most %d are allowed", len(p.Faults), maxFaults)
	}
	for i, f := range p.Faults {
		if _, ok := kindNamed(f.Kind); !ok {
			bad("fault %d: unknown kind %q", i, f.Kind)
		}
		if f.Node < Leader || f.Range < 0 || f.At < 0 || f.For < 0 {
			bad("fault %d: invalid node (%d), range (%d), start (%s) or duration (%s)", i, f.Node, f.Range, f.At, f.For)
		}
		for _, peer := range f.Peers {
			if peer < 0 || peer >= p.Nodes {
				bad("fault %d: unknown peer %d", i, peer)
			}
		}
	}
	return errors.Join(errs...)
}
