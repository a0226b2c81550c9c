package sim

// A fault class is a group of related faults. docs/contributing/testing.md describes the classes.
const (
	killClass       = "F01"
	powerLossClass  = "F02"
	pauseClass      = "F03"
	partitionClass  = "F04"
	cutPairClass    = "F05"
	oneWayClass     = "F06"
	flakyLinkClass  = "F07"
	clockClass      = "F08"
	diskClass       = "F09"
	staleStoreClass = "F10"
	membershipClass = "F11"
	rangeClass      = "F12"
	applyStallClass = "F13"
	crashPointClass = "F16"
	splitMergeClass = "W12"
)

// FaultInfo describes a kind of fault.
type FaultInfo struct {
	Kind         FaultKind
	Class, About string
}

// Faults lists all kinds of faults.
func Faults() (out []FaultInfo) {
	for i := range kinds {
		out = append(out, FaultInfo{kinds[i].Kind, kinds[i].Class, kinds[i].About})
	}
	return out
}
