package valkey

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"

	"github.com/cairndb/cairn/shard/profile"
)

const (
	condaBinDir    = "/opt/valkey/bin"
	howToGetValkey = "Debian has it from version 14 on; on other systems, run micromamba create -p /opt/valkey " +
		"-c conda-forge 'valkey-server>=%s', or name its directory with --set bin_dir=DIR"
)

var versionBanner = regexp.MustCompile(`^Valkey server v=((\d+)\.(\d+)\S*)`)

// CheckMachine answers the requests of cairn setup (see supervisor.Program). Without bin_dir, it chooses the
// valkey-server in PATH, or else the one that its advice installs.
func CheckMachine(ctx context.Context, cfg Config, req profile.CheckRequest) (r profile.CheckReport) {
	if cfg.source() != nil && (req.Step == profile.StepRepository || req.Step == profile.StepJoined) {
		return checkRepository(ctx, cfg, req)
	}
	candidates := []string{cmp.Or(cfg.BinDir, condaBinDir)}
	if program, err := exec.LookPath("valkey-server"); err == nil && cfg.BinDir == "" {
		candidates = []string{filepath.Dir(program), condaBinDir}
	}
	minor, needed := 0, fmt.Sprint(minMajorVersion)
	if req.Shards > 0 {
		minor, needed = minClusterMinorVersion, fmt.Sprint(minMajorVersion, ".", minClusterMinorVersion)
	}
	var first error
	for _, dir := range candidates {
		banner, err := cfg.RunAsUser(ctx, nil /* env */, filepath.Join(dir, "valkey-server"), "--version")
		err = cmp.Or(err, checkBanner(banner, minor))
		if err == nil {
			cfg.BinDir = dir
			r.Keys = map[string]string{"bin_dir": dir}
			r.Refuse("backup", checkBackupTools(cfg))
			return r
		}
		first = cmp.Or(first, err)
	}
	r.Refuse("valkey", fmt.Errorf("version %s or later is needed: %w. "+howToGetValkey, needed, first, needed))
	return r
}

// checkBanner checks the output of valkey-server --version. minMinor applies to the version minMajorVersion.
func checkBanner(banner string, minMinor int) error {
	match := versionBanner.FindStringSubmatch(banner)
	if match == nil {
		return errors.New("valkey-server reports no version of Valkey")
	}
	major, _ := strconv.Atoi(match[2]) // both consist of digits
	minor, _ := strconv.Atoi(match[3])
	if major < minMajorVersion || major == minMajorVersion && minor < minMinor {
		return fmt.Errorf("this machine has %s", match[1])
	}
	return nil
}
