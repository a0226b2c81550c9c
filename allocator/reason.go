package allocator

// reason is why a goal is not served for a range.
type reason uint8

const (
	reasonNone reason = iota // not blocked
	reasonMoveLimit
	reasonTargetsBusy
	reasonSourceBusy
	reasonOverloaded
	reasonNoNode
	reasonConstraints
	reasonQuorumLost
	reasonUnsafe
	reasonSuspect
	reasonBehind
	reasonManyFailures
	reasonZoneFailure
	reasonNoLeader
	reasonManySlow
	reasonRequestedUnavailable
	reasonRequestedConstraints
	reasonUnmet
	reasonHot
	reasonNoSpace
	reasonUncertain
	reasonWindow
	// Reasons that concern one node.
	reasonHolds
	reasonUnknown
	reasonInactive
	reasonCordoned
	reasonDraining
	reasonSlow
	reasonFull
	reasonRefused
	reasonStorageFault
	reasonStorageInDebt
	reasonNodeBusy
	reasonNodeOverloaded
	reasonInFailingZone
	reasonNoBetter
	reasonSharesZone
	// Reasons that concern the kinds of replicas.
	reasonNoCopyInSync
	reasonNotInSync
	reasonObserverBehind
	// Reasons that concern repairs.
	reasonNoSource
	reasonLeaderNeeded
	reasonNewCopyFailed
	reasonReturning
	reasonPostponed
	numReasons
)

const waitingBecause = "waiting because "

// isMoveLimit reports whether the change waits only for one of the limits on concurrent moves.
func (r reason) isMoveLimit() bool {
	return r == reasonMoveLimit || r == reasonTargetsBusy || r == reasonSourceBusy
}

// prefix returns the words that introduce the reason in a message. A reason that concerns one node follows the node's
// name instead.
func (r reason) prefix() string {
	if r == reasonNone || reasonHolds <= r && r <= reasonSharesZone {
		return ""
	}
	return waitingBecause
}

func (r reason) String() string { return r.prefix() + r.clause() }

func (r reason) clause() string {
	return [numReasons]string{
		reasonMoveLimit:            "the policy's limit of concurrent moves is reached",
		reasonTargetsBusy:          "all suitable nodes receive as many replicas at once as the policy allows",
		reasonSourceBusy:           "the node sends as many replicas at once as the policy allows",
		reasonOverloaded:           "all suitable nodes are overloaded, or have failed recently",
		reasonNoNode:               "no node can take a replica",
		reasonConstraints:          "constraints exclude every node that could take a replica",
		reasonQuorumLost:           "the range has no quorum of live, up-to-date voters; nothing can change until some return",
		reasonUnsafe:               "a step of the change would leave the range without a quorum of up-to-date voters",
		reasonSuspect:              "a node is suspect, but not yet for as long as the policy requires",
		reasonBehind:               "a voter has not caught up",
		reasonManyFailures:         "too many nodes fail at once, which suggests a shared cause",
		reasonZoneFailure:          "a whole zone fails, and the other zones cannot take its replicas without sharing a zone",
		reasonNoLeader:             "no other voter can lead",
		reasonManySlow:             "too many nodes are slow at once",
		reasonRequestedUnavailable: "a requested node accepts no replicas",
		reasonRequestedConstraints: "the requested nodes would violate more constraints",
		reasonUnmet:                "no available node meets the constraint better",
		reasonNoSpace:              "a disk is almost full, and the nodes with free space are too close to the other voters",
		reasonUncertain:            "an abandoned decision may still take effect",
		reasonWindow:               "the maintenance window is closed",
		reasonHot:                  "the range serves more than balancing can even out, and should be split",
		reasonHolds:                "already holds a replica",
		reasonUnknown:              "has no record",
		reasonInactive:             "is not active",
		reasonCordoned:             "is cordoned",
		reasonDraining:             "is draining",
		reasonSlow:                 "is slow",
		reasonFull:                 "has too little room",
		reasonRefused:              "refused the copy",
		reasonStorageFault:         "has a storage that does not work",
		reasonStorageInDebt:        "has a storage that has failed recently",
		reasonNoSource:             "the shard has no working leader from which to copy",
		reasonLeaderNeeded:         "the leader is unfit, but too few other copies work for a hand-over",
		reasonNewCopyFailed:        "a new copy has failed",
		reasonReturning:            "the nodes of a wide outage are returning",
		reasonPostponed:            "the repair of the range is postponed",
		reasonNodeBusy:             "takes part in as many moves as the policy allows",
		reasonNodeOverloaded:       "is overloaded",
		reasonInFailingZone:        "is in a failing zone",
		reasonNoBetter:             "would violate more constraints, or be closer to the other voters",
		reasonSharesZone:           "shares a zone with another replica, while a zone fails",
		reasonNotInSync:            "the copies that would remain are not all in sync",
		reasonObserverBehind:       "the observer that would remain has not caught up",
		reasonNoCopyInSync: "every copy that is in sync is down; " +
			"the others may lack acknowledged writes",
	}[r]
}

// isTransient reports whether the reason is short-lived, so that waiting is better than taking a worse place.
func (r reason) isTransient() bool {
	return r == reasonNodeBusy || r == reasonNodeOverloaded || r == reasonStorageInDebt
}

// isPermanent reports whether only an operator or a change of the nodes can remove the reason.
func (r reason) isPermanent() bool {
	switch r {
	case reasonNoNode, reasonConstraints, reasonUnmet, reasonNoSpace, reasonNoLeader,
		reasonRequestedUnavailable, reasonRequestedConstraints, reasonNoSource, reasonLeaderNeeded:
		return true
	}
	return false
}
