package postgres

import (
	"errors"

	"golang.org/x/sys/unix"
	"kernel.org/pub/linux/libs/security/libcap/cap"

	"github.com/cairndb/cairn/shard/supervisor"
)

// SetUID switches all threads from root to another user, and drops every capability except CAP_NET_ADMIN.
func SetUID(uid int) error {
	if err := supervisor.CheckCapability(); err != nil {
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

// WithholdCapability keeps child processes from inheriting CAP_NET_ADMIN, which they would if systemd has granted it.
// The process itself keeps the capability.
func WithholdCapability() error {
	set := cap.GetProc()
	if inheritable, err := set.GetFlag(cap.Inheritable, cap.NET_ADMIN); err != nil || !inheritable {
		return err
	}
	// Also clears the ambient flag.
	return errors.Join(set.SetFlag(cap.Inheritable, false, cap.NET_ADMIN), set.SetProc())
}
