package start

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// maxSettingsBytes is far above the size of any settings file. It stops a wrong path from filling the memory.
const maxSettingsBytes = 256 << 10

// settingsFile is a YAML mapping whose keys are the flags of cairn start.
type settingsFile struct {
	path string
	mode fs.FileMode
	text []byte
}

func readSettingsFile(path string) (*settingsFile, error) {
	file, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0) // a named pipe would wait for a writer
	if err != nil {
		return nil, err
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() { // a pipe would be empty when a restarted node reads it again
		return nil, fmt.Errorf("%s is not a regular file", path)
	}
	if info.Size() > maxSettingsBytes {
		return nil, fmt.Errorf("%s has %d bytes, want at most %d", path, info.Size(), maxSettingsBytes)
	}
	text, err := io.ReadAll(file)
	return &settingsFile{path: path, mode: info.Mode().Perm(), text: text}, err
}

// decode returns an assignment for each valid key, and a problem for each other one. It does not change the flags.
func (f *settingsFile) decode(flags *pflag.FlagSet) (found []assignment, problems []error) {
	entries, err := f.parse()
	if err != nil {
		return nil, []error{err}
	}
	keys, firstLine := settingKeys(flags), map[string]int{}
	for entry := range slices.Chunk(entries, 2) {
		key, line := entry[0].Value, entry[0].Line
		if !slices.Contains(keys, key) {
			problems = append(problems, fmt.Errorf("%s:%d: unknown key %q: the nearest valid key is %q",
				f.path, line, key, nearest(key, keys)))
			continue
		}
		a := assignment{flag: flags.Lookup(key), source: fmt.Sprintf("%s:%d: key %s", f.path, line, key)}
		if first, duplicate := firstLine[key]; duplicate {
			problems = append(problems, fmt.Errorf("%s: already set in line %d", a.source, first))
			continue
		}
		firstLine[key] = line
		a.values, err = f.decodeValue(a.flag, entry[1])
		if err != nil {
			problems = append(problems, fmt.Errorf("%s: %w", a.source, err))
			continue
		}
		found = append(found, a)
	}
	return found, problems
}

// parse returns the keys and values of the file, alternating.
func (f *settingsFile) parse() ([]*yaml.Node, error) {
	decoder := yaml.NewDecoder(bytes.NewReader(f.text))
	var first, second yaml.Node
	for _, document := range []*yaml.Node{&first, &second} {
		if err := decoder.Decode(document); err != nil && !errors.Is(err, io.EOF) {
			return nil, fmt.Errorf("%s: %w", f.path, err)
		}
	}
	switch {
	case !second.IsZero():
		return nil, fmt.Errorf("%s:%d: a second YAML document starts here, want only one", f.path, second.Line)
	case first.IsZero() || first.Content[0].ShortTag() == "!!null": // only comments
		return nil, nil
	case first.Content[0].Kind != yaml.MappingNode:
		return nil, fmt.Errorf(`%s:%d: want lines of the form "key: value"`, f.path, first.Content[0].Line)
	}
	return first.Content[0].Content, nil
}

func settingKeys(flags *pflag.FlagSet) (keys []string) {
	flags.VisitAll(func(f *pflag.Flag) {
		if isSetting(f) && f.Name != settingsFlag {
			keys = append(keys, f.Name)
		}
	})
	return keys
}

// decodeValue converts a YAML value to arguments of a flag. A list of one element needs no brackets.
func (f *settingsFile) decodeValue(flag *pflag.Flag, value *yaml.Node) (arguments []string, err error) {
	// The file's group may read the token, because that is how a service gets access to a file that root owns, or to a
	// Kubernetes secret.
	if flag.Name == tokenFlag && f.mode&0o004 != 0 {
		return nil, fmt.Errorf("all users can read this secret (the file has mode %04o): run chmod o-r %s, or use %s",
			f.mode, f.path, cli.TokenEnv)
	}
	value = cmp.Or(value.Alias, value)
	elements := []*yaml.Node{value}
	if value.Kind == yaml.SequenceNode && isList(flag) {
		elements = value.Content
	}
	for _, element := range elements {
		element = cmp.Or(element.Alias, element)
		if !hasTypeOf(flag, element) {
			return nil, fmt.Errorf("got %s, want %s", describeYAML(element), WantedValue(flag))
		}
		if value.Kind == yaml.SequenceNode && elementsHaveCommas(flag) {
			arguments = append(arguments, strings.TrimSpace(element.Value)) // a reload command may have several lines
		} else {
			arguments = append(arguments, splitValue(flag, element.Value)...)
		}
	}
	return arguments, nil
}

func hasTypeOf(flag *pflag.Flag, value *yaml.Node) bool {
	if value.Kind != yaml.ScalarNode {
		return false
	}
	tag := value.ShortTag()
	switch flag.Value.Type() {
	case "bool":
		return tag == "!!bool"
	case "int", "int64":
		return tag == "!!int"
	case "float64":
		return tag == "!!int" || tag == "!!float"
	case "duration":
		_, err := time.ParseDuration(value.Value)
		return err == nil
	}
	return tag == "!!str" || tag == "!!int" || tag == "!!float" // as in "auto-compaction-retention: 1"
}

func describeYAML(value *yaml.Node) string {
	switch tag := value.ShortTag(); {
	case value.Kind == yaml.SequenceNode:
		return "a list"
	case value.Kind == yaml.MappingNode:
		return "a mapping"
	case tag == "!!null":
		return "no value"
	case tag == "!!str":
		return fmt.Sprintf("the string %q", value.Value)
	case value.Style&yaml.TaggedStyle != 0:
		return "a value with the tag " + tag
	}
	return value.Value
}
