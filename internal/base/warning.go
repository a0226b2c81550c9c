package base

// The values of clusterpb.Warning.Kind that readers treat specially.
const (
	// WarningSymptom reports that something does not work, without a cause. A node that is down may explain it.
	WarningSymptom = "symptom"
	// WarningStorage repeats one of CopyStatus.Warnings, as the node last read it from the storage.
	WarningStorage = "storage"
	// WarningFailoverWaits tells why a shard does not fail over. Its texts name nodes by their IDs.
	WarningFailoverWaits = "failover-waits"
	// WarningUnchecked reports that the node could not read a part of the cluster's state.
	WarningUnchecked = "unchecked"
)
