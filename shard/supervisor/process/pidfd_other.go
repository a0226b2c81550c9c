//go:build !linux

package process

import "context"

func awaitPidfd(context.Context, int, func() bool) bool { return false }
