package jepsen

// nemesisNone selects no nemesis. It is also the name of a stage without faults.
const nemesisNone = "none"

// Select looks up nemeses by name or class, and also accepts "all" and "none". It returns the nemeses that this machine
// can run, and the skipped rest. missing maps each capability that the machine lacks to the reason.
func Select(asked []string, missing map[Capability]string) (supported []Nemesis, skipped []Skip, err error) {
	chosen, err := matchNemeses(AllNemeses(), asked)
	if err != nil {
		return nil, nil, err
	}
	supported, skipped = runnable(chosen, missing)
	return supported, skipped, nil
}
