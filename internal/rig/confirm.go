package rig

import "slices"

// Confirmed adds --yes to a command of cairn that could weaken a promise. Tests move copies and remove nodes on
// purpose, whatever that does to the spread over zones. A test of the confirmation passes --yes=false.
func Confirmed(args []string) []string {
	if len(args) < 2 || slices.Contains(args, "--yes=false") {
		return args
	}
	switch args[0] + " " + args[1] {
	case "policy set", "node decommission", "node rm", "range move", "shard move":
		return append(slices.Clip(args), "--yes")
	}
	return args
}
