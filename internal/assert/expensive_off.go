//go:build !invariants

package assert

// Expensive reports whether the checks run that are too slow for most tests.
const Expensive = false
