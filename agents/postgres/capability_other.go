//go:build !linux

package postgres

import "github.com/cairndb/cairn/shard/supervisor"

// SetUID fails on this system.
func SetUID(int) error { return supervisor.CheckCapability() }

// WithholdCapability does nothing, because this system has no capabilities.
func WithholdCapability() error { return nil }
