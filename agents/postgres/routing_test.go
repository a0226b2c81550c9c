package postgres

import (
	"fmt"
	"strings"
	"testing"
)

func TestRoutingKeysAreValidated(t *testing.T) {
	const rest = "directory: pg\nlisten: 10.0.0.1:5432\npassword_file: password\nbin_dir: bin\n"
	for line, want := range map[string]string{
		"virtual_ips: {0: [10.0.0.100, 'fd00::100']}":     "<nil>",
		"virtual_ips: {0: [10.0.0.100], 1: [10.0.0.100]}": "listed twice",
		"virtual_ips: {0: [10.0.0.1]}":                    "the host of listen",
		"virtual_ips: {0: [224.0.0.1]}":                   "not a unicast address",
		"virtual_ips: {0: [10.0.0.100/24]}":               `"/24"`,
		"on_role_change_timeout: -1s":                     "not positive",
	} {
		if _, err := parseConfig([]byte(rest+line), "/etc"); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %s", line, err, want)
		}
	}
}
