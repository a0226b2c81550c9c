//go:build !linux

package platform

import "context"

// SharedMemoryDir is empty, because only Linux has such a directory.
const SharedMemoryDir = ""

// IsInMemory returns false.
func IsInMemory(string) bool { return false }

// IsKnownUnused returns false, because only Linux can tell.
func IsKnownUnused(string) bool { return false }

// LogoutRemovesSharedMemory returns false, because only Linux has systemd.
func LogoutRemovesSharedMemory(context.Context, int) bool { return false }
