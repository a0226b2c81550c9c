package supervisor

import (
	"errors"

	"golang.org/x/sys/unix"
	"kernel.org/pub/linux/libs/security/libcap/cap"

	"github.com/cairndb/cairn/shard/supervisor/routing"
)

// setUIDWithCapability switches all threads from root to another user, and drops every capability except CAP_NET_ADMIN.
func setUIDWithCapability(uid int) error {
	if err := routing.CheckCapability(); err != nil {
		return err
	}
	only, err := cap.FromText("cap_net_admin=ep")
	if err != nil {
		return err
	}
	if _, err := cap.Prctlw(unix.PR_SET_KEEPCAPS, 1); err != nil { // exec resets this flag
		return err
	}
	return errors.Join(unix.Setuid(uid), only.SetProc())
}

// withholdCapability keeps child processes from inheriting CAP_NET_ADMIN, which they would if systemd has granted it.
// The process itself keeps the capability.
func withholdCapability() error {
	set := cap.GetProc()
	if inheritable, err := set.GetFlag(cap.Inheritable, cap.NET_ADMIN); err != nil || !inheritable {
		return err
	}
	// Also clears the ambient flag.
	return errors.Join(set.SetFlag(cap.Inheritable, false, cap.NET_ADMIN), set.SetProc())
}
