package rig

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"syscall"
	"time"
)

// Markers lets ConsultOracle talk to the server of one machine, without the help of Cairn or an agent.
type Markers struct {
	Write func(m *Machine, marker string) error // it may fail unless the server is the primary
	Has   func(m *Machine, marker string) bool  // it must also work on a standby
}

// oracle is the state of ConsultOracle.
type oracle struct {
	*Cluster
	markers     Markers
	sound       []*Machine // the oracle has not harmed them
	working     []*Machine // the sound machines that hold the latest marker
	written     int
	brokenSince time.Time // zero while three copies work
}

// oracleStatus is the output of cairn status.
type oracleStatus struct {
	Green    bool `json:"promises_kept"`
	Problems []struct{ Cause string }
}

// ConsultOracle applies the main laws of docs/contributing/oracle.md to a real database. The cluster needs four
// machines, one shard with three copies, and a short replace_after.
//
// First the agent and the server of one machine get a signal, and the spare machine must replace them. Then the oracle
// believes the green status, and kills a machine. No repair is possible now, so the shard must serve while the status
// reports the loss.
func (c *Cluster) ConsultOracle(markers Markers, sig syscall.Signal) {
	c.Helper()
	o := &oracle{Cluster: c, markers: markers, sound: slices.Clone(c.Machines)}
	o.awaitGreen("a healthy shard")
	victim := o.chooseVictim()
	victim.Signal(Agent|Server, sig)
	c.Cleanup(func() { victim.Signal(Agent|Server, syscall.SIGCONT) })
	o.awaitGreen("the replacement of the database")
	o.chooseVictim().Kill()
	c.Await("a status that explains the lasting loss", func() error {
		status, err := o.judge()
		switch {
		case err != nil:
			return err
		case time.Since(o.brokenSince) < 2*statusDelay:
			return errors.New("the oracle is still watching")
		case len(o.working) != 2 || len(status.Problems) == 0:
			return fmt.Errorf("%d copies work, and the status has the problems %q", len(o.working), status.Problems)
		}
		return nil
	})
}

// chooseVictim returns a machine with a working copy, which no longer counts as sound.
func (o *oracle) chooseVictim() *Machine {
	victim := o.working[0]
	o.sound = slices.DeleteFunc(o.sound, func(m *Machine) bool { return m == victim })
	o.brokenSince = time.Now()
	return victim
}

func (o *oracle) awaitGreen(what string) {
	o.Helper()
	began := time.Now()
	o.Await(what, func() error {
		status, err := o.judge()
		if err == nil && (!status.Green || len(o.working) < 3) {
			err = fmt.Errorf("%d copies work, and the status is %+v", len(o.working), status)
		}
		return err
	})
	o.Logf("%s took %s", what, time.Since(began).Round(time.Second))
}

// judge reads the status, and then finds the working copies. It ends the test if the status hides a broken promise, and
// returns an error if the shard accepts no write.
func (o *oracle) judge() (status oracleStatus, _ error) {
	o.Helper()
	asked := time.Now()
	out, errStatus := o.Try("status", "-o", "json")
	errStatus = errors.Join(errStatus, json.Unmarshal([]byte(out), &status))
	errWrite := o.look()
	switch {
	case len(o.working) >= 3:
		o.brokenSince = time.Time{}
	case o.brokenSince.IsZero():
		o.brokenSince = time.Now()
	case status.Green && asked.Sub(o.brokenSince) >= statusDelay:
		o.Fatalf("the status is green, although only %d copies have worked for %s",
			len(o.working), asked.Sub(o.brokenSince))
	}
	return status, errors.Join(errStatus, errWrite)
}

// look writes a marker, and looks for it on each sound machine.
func (o *oracle) look() error {
	o.working = nil
	var marker string
	if !slices.ContainsFunc(o.sound, func(m *Machine) bool {
		o.written++
		marker = fmt.Sprint("marker", o.written)
		return o.markers.Write(m, marker) == nil
	}) {
		return errors.New("no server accepts a write")
	}
	o.Acknowledged(marker)
	_ = Poll(o.Context(), replicationTime, pollInterval, func() error { // the caller judges the result
		o.working = slices.DeleteFunc(slices.Clone(o.sound), func(m *Machine) bool { return !o.markers.Has(m, marker) })
		if len(o.working) < 3 {
			return errors.New("a copy lacks the marker")
		}
		return nil
	})
	return nil
}
