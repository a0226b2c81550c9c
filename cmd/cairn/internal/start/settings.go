package start

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/cmd/cairn/internal/installed"
	"github.com/cairndb/cairn/internal/base"
)

// Each flag of cairn start is also an environment variable and a key of the settings file. This file merges the three,
// and remembers where each value came from.

// otherVariables matches the variables with our prefix that are not settings: those of the client commands, of the
// launcher and of the systemd unit, and those that Kubernetes defines for each service whose name starts with "cairn".
var otherVariables = regexp.MustCompile(`^CAIRN_(HOST|CERTS|LAUNCHED|FLAGS)$|_SERVICE_HOST$|_PORT($|_)`)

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
			fmt.Errorf("--token: other users can see the command line: set %s instead", cli.TokenEnv))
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
		name := VariableName(f)
		value := getenv(name)
		if value == "" || !isSetting(f) {
			return
		}
		values := splitValue(f, value)
		found = append(found, assignment{flag: f, values: values, source: "variable " + name, variable: name})
	})
	return found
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
				problems = append(problems, fmt.Errorf("%s: got %q, want %s", a.source, value, WantedValue(a.flag)))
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

// logIgnored logs the variables and keys that have no effect. It omits their values, which may be secret. An unknown
// variable is not an error, because other programs share the environment.
func (s *settingSources) logIgnored(log *slog.Logger, flags *pflag.FlagSet, environ []string) {
	for _, a := range s.overridden {
		log.Warn("setting is overridden", "ignored", a.source, "by", s.byFlag[a.flag.Name])
	}
	unknown, known := unknownVariables(flags, environ)
	for _, name := range unknown {
		log.Warn("ignoring unknown variable", "variable", name, "nearest", nearest(name, known))
	}
}

// checkAgentVariables refuses an unknown variable that is named after an installed agent. The operator expects that
// agent to run, and a line in the log would not prevent the outage.
func checkAgentVariables(ctx context.Context, flags *pflag.FlagSet, environ []string) error {
	unknown, _ := unknownVariables(flags, environ)
	for _, name := range unknown {
		if agent, err := installed.Find(ctx, strings.ToLower(strings.TrimPrefix(name, variablePrefix))); err == nil {
			return fmt.Errorf("$%s is not a setting: to run that agent, replace it by %sAGENT=program=%s,file=FILE",
				name, variablePrefix, agent.Program())
		}
	}
	return nil
}

// unknownVariables returns the names in environ that look like settings but are none, and the names of all settings.
func unknownVariables(flags *pflag.FlagSet, environ []string) (unknown, known []string) {
	flags.VisitAll(func(f *pflag.Flag) {
		if isSetting(f) {
			known = append(known, VariableName(f))
		}
	})
	for _, entry := range environ {
		name, _, _ := strings.Cut(entry, "=")
		if strings.HasPrefix(name, variablePrefix) && !slices.Contains(known, name) &&
			!otherVariables.MatchString(name) {
			unknown = append(unknown, name)
		}
	}
	return unknown, known
}
