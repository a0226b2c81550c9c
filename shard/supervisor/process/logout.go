package process

import (
	"context"

	"github.com/cairndb/cairn/internal/platform"
)

// LogoutRemovesSharedMemory reports whether systemd deletes the shared memory of a user's processes whenever that user
// logs out.
func LogoutRemovesSharedMemory(ctx context.Context, uid int) bool {
	return platform.LogoutRemovesSharedMemory(ctx, uid)
}
