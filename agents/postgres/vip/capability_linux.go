package vip

import (
	"errors"

	"golang.org/x/sys/unix"
	"kernel.org/pub/linux/libs/security/libcap/cap"
)

// SetUID switches all threads from root to another user, and drops every capability except CAP_NET_ADMIN.
func SetUID(uid int) error {
	if err := CheckCapability(); err != nil {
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

// CheckCapability returns an error unless the process has CAP_NET_ADMIN.
func CheckCapability() error {
	if effective, err := cap.GetProc().GetFlag(cap.Effective, cap.NET_ADMIN); err != nil || effective {
		return err
	}
	return errors.New("a virtual IP address needs the capability CAP_NET_ADMIN: " +
		"under systemd, install the drop-in /usr/share/cairn/virtual-ip.conf")
}
