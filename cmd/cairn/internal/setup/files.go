package setup

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"os"
	"os/user"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/cairndb/cairn/internal/platform"
)

// entry is a top-level key of a YAML file, with its value.
type entry struct {
	key   string
	value any
}

// joinComment starts the line of NodeFile from which ReadJoinCommand returns the command.
const joinComment = "# Another machine joins with: "

var tokenLine = regexp.MustCompile(`(?m)^CAIRN_TOKEN=.*\n?`)

func (m *Machine) nodeEntries() []entry {
	entries := []entry{{"advertise", m.Endpoint()}}
	if m.Join != "" {
		entries = append(entries, entry{"join", []string{m.Join}})
	}
	if agent := m.Agent(); agent != nil {
		entries = append(entries, entry{agent.name, agent.file()})
		entries = append(entries, entry{"restart-command", agent.program() + " stop " + agent.file()})
	}
	return entries
}

func (m *Machine) agentEntries() []entry {
	entries := []entry{
		{"directory", m.Agent().directory()},
		{"listen", net.JoinHostPort(m.Address.String(), m.Agent().port)},
		{"bin_dir", cmp.Or(m.Valkey, binDir(m.Postgres))},
	}
	if m.WALDirectory != "" {
		entries = append(entries, entry{"wal_directory", m.WALDirectory})
	}
	if m.VirtualIP.IsValid() {
		entries = append(entries, entry{"virtual_ips", map[int][]string{0: {m.VirtualIP.String()}}})
	}
	if m.Backup != nil {
		options := m.Backup.Options(func(name string) string { return "${secret:" + name + "}" })
		entries = append(entries, entry{"backup", map[string]any{"pgbackrest": options}})
	}
	return entries
}

// withEntries appends the missing entries to the text of a YAML file. It refuses a key that has another value.
func withEntries(text string, entries []entry) (string, error) {
	var present map[string]any
	if err := yaml.Unmarshal([]byte(text), &present); err != nil {
		return "", err
	}
	var added strings.Builder
	for _, e := range entries {
		var lines strings.Builder
		encoder := yaml.NewEncoder(&lines)
		encoder.SetIndent(2)
		var wanted map[string]any
		err := errors.Join(encoder.Encode(map[string]any{e.key: e.value}), encoder.Close())
		if err := errors.Join(err, yaml.Unmarshal([]byte(lines.String()), &wanted)); err != nil {
			return "", err
		}
		if value, ok := present[e.key]; !ok {
			added.WriteString(lines.String())
		} else if !reflect.DeepEqual(value, wanted[e.key]) {
			return "", fmt.Errorf("the key %s has another value than this command would write: "+
				"repeat the earlier flags, or remove that key", e.key)
		}
	}
	if added.Len() > 0 && text != "" {
		text = strings.TrimSuffix(text, "\n") + "\n\n"
	}
	return text + added.String(), nil
}

// file is the wanted content of a file.
type file struct {
	path, text string
	mode       os.FileMode
}

// files returns the files of this machine, with what the operator has added to them.
func (m *Machine) files() (all []file, _ error) {
	text, err := readIfExists(NodeFile)
	if err == nil {
		text, err = withEntries(text, m.nodeEntries())
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", NodeFile, err)
	}
	if !strings.Contains(text, joinComment) {
		text += joinComment + m.JoinCommand() + "\n"
	}
	all = append(all, file{NodeFile, text, 0o644})
	if agent := m.Agent(); agent != nil {
		if text, err = readIfExists(agent.file()); err == nil {
			text, err = withEntries(text, m.agentEntries())
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", agent.file(), err)
		}
		all = append(all, file{agent.file(), text, 0o640})
	}
	if m.VirtualIP.IsValid() {
		dropIn, err := os.ReadFile(dropInSource)
		if err != nil {
			return nil, err
		}
		all = append(all, file{m.Agent().dropInFile(), string(dropIn), 0o644})
	}
	if m.Token != "" {
		if text, err = readIfExists(environmentFile); err != nil {
			return nil, err
		}
		text = strings.TrimSuffix(tokenLine.ReplaceAllString(text, ""), "\n") + "\nCAIRN_TOKEN=" + m.Token + "\n"
		all = append(all, file{environmentFile, text, 0o600})
	}
	return all, nil
}

// WriteFiles writes the configuration of the node and the agent, and returns the files that it has changed.
func (m *Machine) WriteFiles() (changed []string, _ error) {
	all, err := m.files()
	if err != nil {
		return nil, err
	}
	for _, f := range all {
		wrote, err := WriteFile(f.path, f.text, f.mode)
		if err != nil {
			return changed, err
		}
		if wrote {
			changed = append(changed, f.path)
		}
	}
	if m.Agent() == nil {
		return changed, nil
	}
	group, err := user.LookupGroup("cairn-agent")
	if err != nil {
		return changed, err
	}
	gid, _ := strconv.Atoi(group.Gid) // it is decimal on Linux
	return changed, os.Chown(m.Agent().file(), -1, gid)
}

// WriteFile writes a file durably, unless it has that text already.
func WriteFile(path, text string, mode os.FileMode) (changed bool, _ error) {
	if old, err := os.ReadFile(path); err == nil && string(old) == text {
		return false, nil
	}
	if err := platform.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return false, err
	}
	return true, platform.WriteFile(path, []byte(text), mode)
}

// ReadJoinCommand returns the result of JoinCommand when this machine was set up.
func ReadJoinCommand() (string, error) {
	text, err := readIfExists(NodeFile)
	if _, rest, ok := strings.Cut(text, joinComment); ok {
		command, _, _ := strings.Cut(rest, "\n")
		return command, nil
	}
	return "", errors.Join(err, fmt.Errorf("%s was not written by cairn setup or cairn join", NodeFile))
}

// KeysBeyond returns the agent's file, and those of its keys that a join command would not write, or would write for
// other programs. An operator has added or changed them since the setup.
func KeysBeyond(command string) (path string, keys []string, _ error) {
	agent := postgresAgent()
	if strings.Contains(command, " --valkey ") {
		agent = valkeyAgent()
	}
	text, err := readIfExists(agent.file())
	var present map[string]any
	if err := cmp.Or(err, yaml.Unmarshal([]byte(text), &present)); err != nil {
		return "", nil, fmt.Errorf("%s: %w", agent.file(), err)
	}
	programs := fmt.Sprint(present["bin_dir"])
	if agent.Group == postgresGroup {
		programs = strings.TrimFunc(programs, isNoDigit)
	}
	flags := map[string]string{
		"directory":     "--" + agent.name,
		"listen":        "--" + agent.name,
		"bin_dir":       "--" + agent.name + " " + programs,
		"wal_directory": "--wal-directory",
		"virtual_ips":   "--virtual-ip",
		"backup":        "--backup",
	}
	return agent.file(), slices.DeleteFunc(slices.Sorted(maps.Keys(present)), func(key string) bool {
		return flags[key] != "" && strings.Contains(command, flags[key])
	}), nil
}

func isNoDigit(r rune) bool { return r < '0' || r > '9' }

// readNodeFile returns the keys of NodeFile that show an earlier run. The check of the files reports any error.
func readNodeFile() (node struct{ Advertise, Join any }) {
	text, _ := readIfExists(NodeFile)
	_ = yaml.Unmarshal([]byte(text), &node)
	return node
}

func readIfExists(path string) (string, error) {
	text, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	return string(text), err
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}
