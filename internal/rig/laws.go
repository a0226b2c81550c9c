package rig

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
)

// Database lets the laws find the rows that were passed to Cluster.Acknowledged.
type Database interface {
	// Read asks the server of a machine whether it is a primary, and if so, which of the rows it has.
	Read(ctx context.Context, m *Machine, rows []string) (found []string, isPrimary bool, _ error)
	// Search returns those of the rows that a file holds, whatever kind of file it is.
	Search(file string, rows []string) (found []string)
}

// Violations checks the laws about rows and events now. Missing rows get some time to appear.
func (c *Cluster) Violations(timeout time.Duration) error {
	var rows []string
	c.history.update(func(h *history) { rows = slices.Sorted(maps.Keys(h.rows)) })
	return errors.Join(
		Poll(context.Background(), timeout, pollInterval, func() error { return c.checkRows(rows) }),
		c.checkEvents(),
	)
}

func (c *Cluster) checkRows(acknowledged []string) error {
	if len(acknowledged) == 0 {
		return nil
	}
	missing, hasPrimary, absent := c.readServers(acknowledged)
	if len(missing) == 0 {
		return nil
	}
	c.collectEvents()
	isLoss := func(e event) bool { return e.Kind == clusterpb.Kind_KIND_POSSIBLE_LOSS }
	isLossReported := slices.ContainsFunc(c.history.sortedEvents(), isLoss)
	var disks []string
	for _, m := range c.Machines {
		if !hasPrimary || isLossReported && slices.Contains(absent, m) {
			disks = append(disks, m.Dir)
		}
	}
	missing = c.withoutRowsIn(disks, missing)
	if len(missing) == 0 {
		return nil
	}
	kept, err := c.listKept()
	missing = c.withoutRowsIn(kept, missing)
	if len(missing) == 0 {
		return nil
	}
	return errors.Join(err, fmt.Errorf("%d of %d acknowledged rows are neither served nor kept: %q\n"+
		"a primary answers: %t; searched: %q\nif the test destroys them on purpose, declare that with MayLose",
		len(missing), len(acknowledged), missing[:min(len(missing), maxRowsShown)], hasPrimary, append(kept, disks...)))
}

// readServers returns the rows that no primary has. It stops as soon as there are none, so that a suspended server
// rarely delays it. A machine is absent if its node is down, or its server does not answer.
func (c *Cluster) readServers(rows []string) (missing []string, hasPrimary bool, absent []*Machine) {
	type answer struct {
		machine   *Machine
		rows      []string
		isPrimary bool
		err       error
	}
	ctx, cancel := context.WithTimeout(context.Background(), readTimeout)
	defer cancel()
	answers := make(chan answer, len(c.Machines))
	for _, m := range c.Machines {
		go func() {
			found, isPrimary, err := c.cfg.Database.Read(ctx, m, rows)
			answers <- answer{m, found, isPrimary, err}
		}()
	}
	missing = rows
	for i := 0; i < len(c.Machines) && len(missing) > 0; i++ {
		a := <-answers
		if a.err != nil || !a.machine.IsUp() {
			absent = append(absent, a.machine)
		}
		if a.err == nil && a.isPrimary {
			missing, hasPrimary = without(missing, a.rows), true
		}
	}
	return missing, hasPrimary, absent
}

// listKept returns the locations of the kept data. They are valid even if some nodes have not answered.
func (c *Cluster) listKept() (locations []string, _ error) {
	if c.host() == "" {
		return nil, errors.New("no node is up to list the kept data")
	}
	ctx, cancel := context.WithTimeout(context.Background(), 2*readTimeout) // the node waits for the others
	defer cancel()
	out, err := Output(exec.CommandContext(ctx, c.Tool("cairn"), "shard", "kept", "ls", "-o=json", "--host", c.host()))
	var list []struct{ Location string }
	err = errors.Join(err, json.NewDecoder(strings.NewReader(out)).Decode(&list))
	for _, kept := range list {
		locations = append(locations, kept.Location)
	}
	return locations, err
}

// withoutRowsIn returns the rows that no file at or below the paths holds. It follows links, because a database may
// have several volumes. The kernel's limit on nested links ends a cycle.
func (c *Cluster) withoutRowsIn(paths, rows []string) []string {
	for _, path := range paths {
		info, err := os.Stat(path)
		switch {
		case len(rows) == 0 || err != nil:
		case info.Mode().IsRegular():
			rows = without(rows, c.cfg.Database.Search(path, rows))
		case info.IsDir():
			children, _ := filepath.Glob(path + "/*") // the paths of the rig have no special characters
			rows = c.withoutRowsIn(children, rows)
		}
	}
	return rows
}

func without(rows, found []string) []string {
	found = slices.Sorted(slices.Values(found))
	return slices.DeleteFunc(slices.Clone(rows), func(row string) bool {
		_, ok := slices.BinarySearch(found, row)
		return ok
	})
}

func (c *Cluster) checkEvents() (err error) {
	c.collectEvents()
	all := c.history.sortedEvents()
	var j judge
	c.history.update(func(h *history) { j = judge{causes: slices.Clone(h.causes), established: h.established} })
	for _, e := range j.unexplained(all) {
		err = errors.Join(err, fmt.Errorf("the test has not caused this event: %s", e))
	}
	if err != nil {
		return fmt.Errorf("%w\nif it has, declare that with MayFailOver, MayLoseCopy or MayReportLoss", err)
	}
	isElection := func(e event) bool { return e.Kind == clusterpb.Kind_KIND_LEADER_CHANGED }
	if !j.established.IsZero() && !slices.ContainsFunc(all, isElection) {
		return errors.New("the events cannot be checked: the shard has had a primary, but no node's store records that")
	}
	return nil
}
