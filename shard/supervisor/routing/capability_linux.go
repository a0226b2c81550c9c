package routing

import (
	"errors"

	"kernel.org/pub/linux/libs/security/libcap/cap"
)

// CheckCapability returns an error unless the process has CAP_NET_ADMIN.
func CheckCapability() error {
	if effective, err := cap.GetProc().GetFlag(cap.Effective, cap.NET_ADMIN); err != nil || effective {
		return err
	}
	return errors.New("a virtual IP address needs the capability CAP_NET_ADMIN: " +
		"under systemd, install the drop-in /usr/share/cairn/virtual-ip.conf, or print the unit again")
}
