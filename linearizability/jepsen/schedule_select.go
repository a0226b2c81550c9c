package jepsen

import (
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
)

// Select looks up nemeses by name or class, and also accepts "all" and "none". It returns the nemeses that this machine
// can run, and the skipped rest. missing maps each capability that the machine lacks to the reason.
func Select(
	asked []string, missing map[cluster.Capability]string,
) (supported []nemesis.Nemesis, skipped []Skip, err error) {
	chosen, err := matchNemeses(nemesis.All(), asked)
	if err != nil {
		return nil, nil, err
	}
	supported, skipped = runnable(chosen, missing)
	return supported, skipped, nil
}
