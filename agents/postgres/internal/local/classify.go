package local

import (
	"errors"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/shard"
)

// What the data of a copy is worth
//
// This file decides whether a data directory is the one that the state describes, and what the copy may claim in an
// election. It does no I/O.

// directoryFacts describe what is in the place of the data directory. inspectDirectory reads them.
type directoryFacts struct {
	adopts     bool // it is listed in Config.Adopt
	empty      bool
	systemID   uint64      // 0 if pg_control cannot be read
	isStandby  bool        // it has standby.signal
	hasVersion bool        // it has PG_VERSION
	labelledAt shard.Epoch // the epoch of its label, or 0
}

// finding is the result of classify.
type finding string

const (
	asExpected     finding = "as expected"
	unknownData    finding = "unknown data" // the agent has not created it
	returned       finding = "returned"
	gone           finding = "gone"
	goneInPause    finding = "gone in a pause" // an operator may be working on it
	otherCluster   finding = "other cluster"
	promotedByHand finding = "promoted by hand"
	beforeRecovery finding = "before a recovery" // its volume was rolled back
)

// classify compares a data directory with the state. The only identity of a directory is its system identifier, which
// all copies of a database share. An older directory of the same database is recognized by its stamp and
// its label.
func classify(st durable.State, dir directoryFacts) finding {
	switch {
	case st.Phase == durable.Absent && !dir.adopts && !dir.empty:
		return unknownData
	case st.Phase == durable.Lost && st.WasWhole && dir.systemID == st.SystemID && dir.hasVersion:
		return returned
	case !st.HasData():
		return asExpected
	case !dir.hasVersion && st.Paused:
		return goneInPause
	case !dir.hasVersion:
		return gone
	case dir.systemID != st.SystemID:
		return otherCluster
	case !st.IsPrimary() && !dir.isStandby:
		return promotedByHand
	case dir.labelledAt != 0 && dir.labelledAt.Recoveries() < st.Epoch.Recoveries() &&
		!st.Superseded && !st.IsPrimary() && st.Upstream == "":
		return beforeRecovery
	}
	return asExpected
}

// heldByState returns what a copy reports whose phase is not Whole. Only a whole copy has to ask its server.
func heldByState(st durable.State, adopts bool) (shard.Held, error) {
	switch st.Phase {
	case durable.Absent, durable.Empty:
		// An empty copy has everything up to the zero position, so it may become the first leader and run initdb,
		// unless there is data to adopt.
		return shard.Held{
			Missing: st.Phase == durable.Absent,
			Origin:  shard.Origin{CannotCreate: adopts},
			Whole:   st.Phase == durable.Empty && !adopts,
		}, nil
	case durable.Lost:
		return shard.Held{}, errors.New("the copy has lost its data, and has not reached a leader since")
	}
	return shard.Held{Position: st.Floor, Origin: shard.Origin{History: uint64(st.Floor.Epoch)}}, nil
}
