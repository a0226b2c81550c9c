package base

import (
	"errors"
	"fmt"
	"reflect"
	"regexp"
	"slices"
	"strings"
)

// Settings is a list of a node's settings. Each is named like its flag without the dashes, such as "store".
type Settings []string

// SettingNamer returns the name by which a user knows a setting: a flag, a variable, a key or a field.
type SettingNamer func(setting string) string

// SettingError is an error that refers to settings. Its format has a placeholder such as {store} for each setting.
// Error replaces the placeholders with the names of flags; DescribeError lets the caller choose the names.
type SettingError struct {
	// Settings lists the invalid settings, if any. A caller that knows where they were set can add the file and line.
	Settings Settings

	format  string
	args    []any
	wrapped error // lets errors.Is and errors.As find the operands of %w
}

var (
	settingPlaceholder = regexp.MustCompile(`\{[a-z-]+\}`)
	joinedErrorType    = reflect.TypeOf(errors.Join(errors.ErrUnsupported))
)

// SettingErrorf is like fmt.Errorf, but the format may have placeholders for settings. Use it also to wrap an error
// that has placeholders, because fmt.Errorf would replace them with the names of flags at once.
func SettingErrorf(format string, args ...any) error { return Settings{}.Errorf(format, args...) }

// Errorf is like SettingErrorf, and also marks the settings in s as the invalid ones.
func (s Settings) Errorf(format string, args ...any) error {
	return &SettingError{Settings: s, format: format, args: args, wrapped: fmt.Errorf(format, args...)}
}

// Wrap returns a *SettingError about s. err must not be nil.
func (s Settings) Wrap(err error) error { return s.Errorf("%w", err) }

func (e *SettingError) Error() string { return e.Describe(FlagName) }

func (e *SettingError) Unwrap() error { return e.wrapped }

// Describe returns the message, and calls name to fill in each placeholder.
func (e *SettingError) Describe(name SettingNamer) string {
	format := settingPlaceholder.ReplaceAllStringFunc(e.format, func(placeholder string) string {
		return name(strings.Trim(placeholder, "{}"))
	})
	args := slices.Clone(e.args)
	for i, arg := range args {
		if err, ok := arg.(error); ok {
			args[i] = errors.New(DescribeError(err, name))
		}
	}
	return fmt.Errorf(format, args...).Error()
}

// DescribeError is like SettingError.Describe, but accepts any error, including joined errors.
func DescribeError(err error, name SettingNamer) string {
	if e, ok := err.(interface{ Describe(SettingNamer) string }); ok {
		return e.Describe(name)
	}
	if reflect.TypeOf(err) != joinedErrorType { // other errors with several causes have a message of their own
		return err.Error()
	}
	var lines []string
	for _, part := range err.(interface{ Unwrap() []error }).Unwrap() {
		lines = append(lines, DescribeError(part, name))
	}
	return strings.Join(lines, "\n")
}

// FlagName is the SettingNamer of the command line. The token is a secret, so it has a variable instead of a flag.
func FlagName(setting string) string {
	if setting == "token" {
		return "CAIRN_TOKEN"
	}
	return "--" + setting
}

// ErrorTemplate returns the message of err with placeholders, so that another node can choose the names.
func ErrorTemplate(err error) string {
	return DescribeError(err, func(setting string) string { return "{" + setting + "}" })
}

// ErrorFromTemplate is the inverse of ErrorTemplate.
func ErrorFromTemplate(template string) error {
	return &SettingError{format: strings.ReplaceAll(template, "%", "%%")}
}
