//go:build !invariants

package base

// Invariants reports whether expensive checks run.
const Invariants = false
