//go:build !linux

package supervisor

import "github.com/cairndb/cairn/shard/supervisor/routing"

func setUIDWithCapability(int) error { return routing.CheckCapability() }
func withholdCapability() error      { return nil }
