package conf

import (
	"fmt"
	"testing"
)

func TestSizedParameters(t *testing.T) {
	s := &Settings{Parameters: map[string]string{"max_connections": "200"}}
	for r, want := range map[Resources]string{
		{MemoryBytes: 16 << 30, Cores: 8, WALDiskBytes: 64 << 30}:  "4096MB 12288MB 1024MB 20MB 8 8192MB",
		{MemoryBytes: 1 << 40, Cores: 2048, WALDiskBytes: 1 << 40}: "262144MB 786432MB 2048MB 64MB 1024 16384MB",
		{MemoryBytes: -1, Cores: 1, WALDiskBytes: 100 << 20}:       "16MB 48MB 4MB 4MB 1 80MB",
	} {
		p := SizedParameters(r, s)
		got := fmt.Sprintf("%s %s %s %s %s %s", p["shared_buffers"], p["effective_cache_size"],
			p["maintenance_work_mem"], p["work_mem"], p["max_parallel_workers"], p["max_wal_size"])
		if got != want {
			t.Errorf("%+v: got %s, want %s", r, got, want)
		}
		for _, limit := range StandbyLimits {
			if p[limit.Name] != "" {
				t.Errorf("%s is sized, so a standby on a smaller machine would not start", limit.Name)
			}
		}
	}
}

func TestTLSModeChangesOneStepAtATime(t *testing.T) {
	got := fmt.Sprint(TLSOff.StepsTo(TLSOn), TLSOn.StepsTo(TLSOff), TLSServe.StepsTo(TLSVerify), TLSOn.StepsTo(TLSOn))
	if want := "[serve verify] [verify serve] [] []"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
