//go:build !linux

package local

import "os"

// isKnownUnwritten returns false, because only Linux can tell.
func isKnownUnwritten(*os.File) bool { return false }
