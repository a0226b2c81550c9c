package jepsen

// nemesisNone selects no nemesis. It is also the name of a stage without faults.
const nemesisNone = "none"

// Select returns the nemeses with the given names or classes (or all, none), and those of them that this machine cannot
// run. missing contains the reasons for missing capabilities.
func Select(asked []string, missing map[Capability]string) (can []Nemesis, skipped []Skip, err error) {
	chosen, err := choose(AllNemeses(), asked)
	if err != nil {
		return nil, nil, err
	}
	can, skipped = runnable(chosen, missing)
	return can, skipped, nil
}
