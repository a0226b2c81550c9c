package setup

import (
	"cmp"
	"context"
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

	"github.com/cairndb/cairn/cmd/cairn/internal/installed"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/shard/profile"
)

// entry is a top-level key of a YAML file, with its value.
type entry struct {
	key   string
	value any
}

// joinComment starts the line of NodeFile from which ReadJoinCommand returns the command.
const joinComment = "# Another machine joins with: "

// writtenKeys has the keys of the agent's file that setup writes, each with its flag if it has one.
var writtenKeys = map[string]string{
	"directory":    "",
	"listen":       "",
	"virtual_ips":  "--virtual-ip",
	"backup":       "--backup",
	"restore_from": "--restore-from",
}

// temporaryComment ends the lines that are in NodeFile while the node may retire a lost one. If they stayed, the node
// could retire itself after a start at which its disk was not mounted.
const temporaryComment = " # cairn join removes this line\n"

var temporaryLines = regexp.MustCompile(`(?m)^.*` + temporaryComment)

// joinKey matches the key join as this package writes it, with one address, and the character after it.
var joinKey = regexp.MustCompile(`(?m)^join:\n  - \S+\n(\S|\z)`)

var tokenLine = regexp.MustCompile(`(?m)^CAIRN_TOKEN=.*\n?`)

// ParseKeys parses assignments of the form KEY=VALUE for Machine.Keys. The agent checks them later.
func ParseKeys(assignments []string) (map[string]string, error) {
	keys := map[string]string{}
	for _, a := range assignments {
		key, value, _ := strings.Cut(a, "=")
		if _, isWritten := writtenKeys[key]; isWritten || key == "group" || key == "user" {
			return keys, fmt.Errorf("the command chooses the value of %s", key)
		} else if value == "" || keys[key] != "" || strings.Contains(a, "\n") {
			return keys, errors.New("want KEY=VALUE in one line, and each key only once")
		}
		keys[key] = value
	}
	return keys, nil
}

func (m *Machine) nodeEntries() []entry {
	entries := []entry{{"advertise", m.Endpoint()}}
	if m.Join != "" {
		entries = append(entries, entry{"join", []string{m.Join}})
	}
	if a := m.Agent; a != nil {
		entries = append(entries, entry{"agent", []string{"program=" + a.Program() + ",file=" + a.File()}})
		entries = append(entries, entry{"restart-command", a.Program() + " stop " + a.File()})
	}
	return entries
}

// nodeFile returns the text of NodeFile, with what the operator has added to it.
func (m *Machine) nodeFile() (string, error) {
	text, err := readIfExists(NodeFile)
	if err != nil {
		return "", err
	}
	text = temporaryLines.ReplaceAllString(text, "")
	if m.Join != "" { // an earlier command may have come from another member
		key, err := withEntries("", []entry{{"join", []string{m.Join}}})
		if err != nil {
			return "", err
		}
		text = joinKey.ReplaceAllString(text, key+"$1")
	}
	if text, err = withEntries(text, m.nodeEntries()); err != nil {
		return "", fmt.Errorf("%s: %w", NodeFile, err)
	}
	if !strings.Contains(text, joinComment) {
		text += joinComment + m.JoinCommand() + "\n"
	}
	if m.ReplaceLost {
		text = strings.TrimSuffix(text, "\n") + "\nreplace-lost: true" + temporaryComment
	}
	if m.ReplaceLost && m.LostNode != "" {
		text += "lost-node: " + strconv.Quote(m.LostNode) + temporaryComment
	}
	return text, nil
}

// agentFile returns the text of the agent's file, with what the operator has added to it.
func (m *Machine) agentFile() (string, error) {
	entries := []entry{
		{"directory", m.AgentDirectory()},
		{"listen", net.JoinHostPort(m.Address.String(), strconv.Itoa(m.Agent.Port))},
	}
	for _, key := range slices.Sorted(maps.Keys(m.Keys)) { // without a tag, the value may be a number or a boolean
		entries = append(entries, entry{key, &yaml.Node{Kind: yaml.ScalarNode, Value: m.Keys[key]}})
	}
	if m.VirtualIP.IsValid() {
		entries = append(entries, entry{"virtual_ips", map[int][]string{0: {m.VirtualIP.String()}}})
	}
	if m.Backup != nil {
		entries = append(entries, entry{"backup", map[string]string{"url": m.Backup.String()}})
	}
	if m.RestoreFrom != nil {
		entries = append(entries, entry{"restore_from", map[string]string{"url": m.RestoreFrom.String()}})
	}
	return completeFile(m.Agent.File(), entries)
}

// completeFile returns the text of a YAML file, which need not exist, with the entries that it lacks.
func completeFile(path string, entries []entry) (string, error) {
	text, err := readIfExists(path)
	if err == nil {
		text, err = withEntries(text, entries)
	}
	if err != nil {
		return "", fmt.Errorf("%s: %w", path, err)
	}
	return text, nil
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
	text, err := m.nodeFile()
	if err != nil {
		return nil, err
	}
	all = append(all, file{NodeFile, text, 0o644})
	if m.Agent != nil {
		if text, err = m.agentFile(); err != nil {
			return nil, err
		}
		all = append(all, file{m.Agent.File(), text, 0o640})
	}
	if m.VirtualIP.IsValid() {
		dropIn, err := os.ReadFile(dropInSource)
		if err != nil {
			return nil, err
		}
		all = append(all, file{m.unitFile() + ".d/virtual-ip.conf", string(dropIn), 0o644})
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
func (m *Machine) WriteFiles(ctx context.Context) (changed []string, _ error) {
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
	if m.Agent == nil {
		return changed, nil
	}
	group, err := user.LookupGroup("cairn-agent")
	if err != nil {
		return changed, err
	}
	gid, _ := strconv.Atoi(group.Gid) // it is decimal on Linux
	if err := os.Chown(m.Agent.File(), -1, gid); err != nil {
		return changed, err
	}
	if _, err := run(ctx, "systemctl", "cat", m.Agent.Program()); err == nil {
		return changed, nil
	}
	unit, err := installed.Run(ctx, m.Agent.Path, nil /* input */, "unit", m.Agent.File()) // no package has brought one
	if err == nil {
		_, err = WriteFile(m.unitFile(), string(unit), 0o644)
	}
	return append(changed, m.unitFile()), err
}

// EndReplaceLost keeps the node from retiring a lost one later, even if ctx has ended. It stops a node that has not
// joined, because that process has already read the setting.
func (m *Machine) EndReplaceLost(ctx context.Context, hasJoined bool) error {
	m.ReplaceLost = false
	text, err := readIfExists(NodeFile)
	if !temporaryLines.MatchString(text) {
		return err
	}
	_, err = WriteFile(NodeFile, temporaryLines.ReplaceAllString(text, ""), 0o644)
	if hasJoined {
		return err
	}
	_, stopErr := run(context.WithoutCancel(ctx), "systemctl", "stop", "cairn")
	return errors.Join(err, stopErr)
}

func (m *Machine) unitFile() string { return "/etc/systemd/system/" + m.Agent.Program() + ".service" }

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

// KeysBeyond returns the agent's file, and those of its keys that a join command would not write, or would set to
// another value. An operator has added or changed them since the setup.
func KeysBeyond(command string) (path string, keys []string, _ error) {
	words := strings.Fields(command)
	if len(words) < 4 || profile.CheckName(words[3]) != nil { // the machine has no database
		return "", nil, nil
	}
	path = profile.Profile{Name: words[3]}.File()
	text, err := readIfExists(path)
	var present map[string]any
	if err := cmp.Or(err, yaml.Unmarshal([]byte(text), &present)); err != nil {
		return "", nil, fmt.Errorf("%s: %w", path, err)
	}
	return path, slices.DeleteFunc(slices.Sorted(maps.Keys(present)), func(key string) bool {
		if section, ok := present[key].(map[string]any); ok && len(section) > 1 { // it overrides a part of a URL
			return false
		}
		flag, isWritten := writtenKeys[key]
		if !isWritten {
			flag = fmt.Sprint(key, "=", present[key])
		}
		return strings.Contains(command, flag)
	}), nil
}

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
