package main

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/internal/base"
)

// Each flag of cairn start is also an environment variable and a key of the settings file. This file merges the three,
// and remembers where each value came from.

// Two settings lack one of the three forms.
const (
	settingsFlag = "settings" // names the file, so it is not a key
	tokenFlag    = "token"    // is a secret, so it is refused on the command line
)

const variablePrefix = "CAIRN_"

// otherVariables matches the variables with our prefix that are not settings: those of the client commands, of the
// launcher and of the systemd unit, and those that Kubernetes defines for each service whose name starts with "cairn".
var otherVariables = regexp.MustCompile(`^CAIRN_(HOST|CERTS|LAUNCHED|FLAGS)$|_SERVICE_HOST$|_PORT($|_)`)

// assignment is the value that a variable or a key gives to a flag.
type assignment struct {
	flag     *pflag.Flag
	values   []string // as if the flag were repeated for each
	source   string   // "variable CAIRN_JOIN" or "node.yaml:3: key join"
	variable string   // the variable's name, or "" if the value comes from the file
}

// settingSources records where the settings came from.
type settingSources struct {
	byFlag     map[string]string // the source in effect for each flag; no entry if it has its default
	applied    []assignment
	overridden []assignment
}

// loadSettings sets the flags that the command line has left unset: first from the variables, then from the file. A
// source replaces a list as a whole. It returns all problems.
func loadSettings(flags *pflag.FlagSet, getenv func(string) string) (*settingSources, []error) {
	s := &settingSources{byFlag: map[string]string{}}
	flags.Visit(func(f *pflag.Flag) { s.byFlag[f.Name] = "flag --" + f.Name })
	var problems []error
	if flags.Changed(tokenFlag) {
		problems = append(problems,
			fmt.Errorf("--token: other users can see the command line: set %s instead", tokenEnv))
	}
	problems = append(problems, s.apply(flags, readVariables(flags, getenv))...)
	if path := flags.Lookup(settingsFlag).Value.String(); path != "" {
		file, err := readSettingsFile(path)
		if err != nil {
			return s, append(problems, fmt.Errorf("%s: %w", s.byFlag[settingsFlag], err))
		}
		keys, invalid := file.decode(flags)
		problems = slices.Concat(problems, invalid, s.apply(flags, keys))
	}
	return s, problems
}

// readVariables returns the assignments of the environment. An empty variable counts as unset.
func readVariables(flags *pflag.FlagSet, getenv func(string) string) (found []assignment) {
	flags.VisitAll(func(f *pflag.Flag) {
		name := variableName(f)
		value := getenv(name)
		if value == "" || !isSetting(f) {
			return
		}
		values := splitValue(f, value)
		found = append(found, assignment{flag: f, values: values, source: "variable " + name, variable: name})
	})
	return found
}

// splitValue converts the text of a variable or key to arguments of a flag. The elements of a list are separated by
// line breaks or commas. The flag cannot split them itself, because it keeps spaces and reads only the first line.
func splitValue(f *pflag.Flag, text string) (arguments []string) {
	if !isList(f) {
		return []string{text}
	}
	isSeparator := func(r rune) bool { return r == '\n' || r == ',' && !elementsHaveCommas(f) }
	for element := range strings.FieldsFuncSeq(text, isSeparator) {
		element = strings.TrimSpace(element)
		if element != "" {
			arguments = append(arguments, element)
		}
	}
	return arguments
}

func (s *settingSources) apply(flags *pflag.FlagSet, assignments []assignment) (problems []error) {
	for _, a := range assignments {
		if s.byFlag[a.flag.Name] != "" {
			s.overridden = append(s.overridden, a)
			continue
		}
		s.byFlag[a.flag.Name] = a.source
		s.applied = append(s.applied, a)
		for _, value := range a.values {
			if flags.Set(a.flag.Name, value) != nil {
				problems = append(problems, fmt.Errorf("%s: got %q, want %s", a.source, value, wantedValue(a.flag)))
			}
		}
	}
	return problems
}

// locate prefixes an error with the sources of the settings that it is about. The message already names the flags, so
// an error that is only about the command line stays as it is.
func (s *settingSources) locate(err error) error {
	settings := settingsOf(err)
	isInvalid := func(a assignment) bool { return slices.Contains(settings, a.flag.Name) }
	if !slices.ContainsFunc(s.applied, isInvalid) {
		return err
	}
	var sources []string
	for _, name := range settings {
		if source := s.byFlag[name]; source != "" {
			sources = append(sources, source)
		}
	}
	message := base.DescribeError(err, s.name)
	first, rest, _ := strings.Cut(message, " ")
	if len(settings) == 1 && strings.TrimSuffix(first, ":") == s.name(settings[0]) {
		message = rest // the source already ends with this name
	}
	return fmt.Errorf("%s: %s", strings.Join(sources, " and "), message)
}

// settingsOf returns the settings that an error marks as invalid, or else those that its message mentions.
func settingsOf(err error) (settings base.Settings) {
	if invalid, ok := errors.AsType[*base.SettingError](err); ok && len(invalid.Settings) > 0 {
		return invalid.Settings
	}
	base.DescribeError(err, func(setting string) string {
		if !slices.Contains(settings, setting) {
			settings = append(settings, setting)
		}
		return setting
	})
	return settings
}

// name is the base.SettingNamer that names each setting as the user wrote it.
func (s *settingSources) name(setting string) string {
	for _, a := range s.applied {
		if a.flag.Name == setting {
			return cmp.Or(a.variable, setting)
		}
	}
	return base.FlagName(setting)
}

// checkReadBy returns an error if a release would silently ignore a setting. Before 0.3, a node read only its flags
// and the variable with the token.
func (s *settingSources) checkReadBy(release string) error {
	if v, err := base.ParseRelease(release); err != nil || !v.Less(base.Version{Minor: 3}) {
		return nil
	}
	for _, a := range s.applied {
		if a.flag.Name != settingsFlag && a.flag.Name != tokenFlag {
			return fmt.Errorf(
				"%s: version %s would ignore this setting: use the flag --%s until the upgrade is finalized",
				a.source, release, a.flag.Name)
		}
	}
	return nil
}

// logIgnored logs the variables and keys that have no effect. It omits their values, which may be secret. An unknown
// variable is not an error, because other programs share the environment.
func (s *settingSources) logIgnored(log *slog.Logger, flags *pflag.FlagSet, environ []string) {
	for _, a := range s.overridden {
		log.Warn("setting is overridden", "ignored", a.source, "by", s.byFlag[a.flag.Name])
	}
	var known []string
	flags.VisitAll(func(f *pflag.Flag) {
		if isSetting(f) {
			known = append(known, variableName(f))
		}
	})
	for _, entry := range environ {
		name, _, _ := strings.Cut(entry, "=")
		if strings.HasPrefix(name, variablePrefix) && !slices.Contains(known, name) &&
			!otherVariables.MatchString(name) {
			log.Warn("ignoring unknown variable", "variable", name, "nearest", nearest(name, known))
		}
	}
}

func isSetting(f *pflag.Flag) bool { return f.Name != "help" }

// variableName returns the environment variable that sets a flag of cairn start.
func variableName(f *pflag.Flag) string {
	return variablePrefix + strings.ToUpper(strings.ReplaceAll(f.Name, "-", "_"))
}

func isList(f *pflag.Flag) bool {
	_, isSlice := f.Value.(pflag.SliceValue)
	return isSlice || f.Value.Type() == "stringToString"
}

func elementsHaveCommas(f *pflag.Flag) bool { return f.Value.Type() == "stringArray" }

// wantedValue describes the valid values of a flag.
func wantedValue(f *pflag.Flag) string {
	switch f.Value.Type() {
	case "bool":
		return "true or false"
	case "int", "int64":
		return "an integer"
	case "float64":
		return "a number"
	case "duration":
		return "a duration such as 250ms or 10m"
	}
	placeholder, _ := pflag.UnquoteUsage(f)
	placeholder = strings.TrimSuffix(placeholder, ",...")
	if isList(f) {
		return "a list of strings (" + placeholder + ")"
	}
	return "a string (" + placeholder + ")"
}

// nearest returns the candidate with the smallest Levenshtein distance from word.
func nearest(word string, candidates []string) string {
	distance := func(candidate string) int {
		row := make([]int, len(candidate)+1) // row[j] is the distance between word[:i] and candidate[:j]
		for j := range row {
			row[j] = j
		}
		for i := range len(word) {
			substitution := row[0]
			row[0]++
			for j := range len(candidate) {
				if word[i] != candidate[j] {
					substitution++
				}
				substitution, row[j+1] = row[j+1], min(substitution, row[j]+1, row[j+1]+1)
			}
		}
		return row[len(candidate)]
	}
	return slices.MinFunc(candidates, func(a, b string) int { return distance(a) - distance(b) })
}
