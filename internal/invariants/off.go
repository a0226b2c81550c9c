//go:build !invariants

package invariants

// Invariants reports whether expensive checks run.
const Invariants = false
