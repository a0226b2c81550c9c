package base

import "fmt"

// Settings names settings of a node by their flags, without the dashes.
type Settings []string

// SettingError reports an invalid setting, or an invalid combination of settings. The caller that knows where the
// settings came from can add the file, line or variable.
type SettingError struct {
	Settings Settings
	Err      error
}

// Errorf is like fmt.Errorf, but returns a *SettingError about s.
func (s Settings) Errorf(format string, args ...any) error {
	return s.Wrap(fmt.Errorf(format, args...))
}

// Wrap returns a *SettingError about s. err must not be nil.
func (s Settings) Wrap(err error) error { return &SettingError{Settings: s, Err: err} }

func (e *SettingError) Error() string { return e.Err.Error() }

func (e *SettingError) Unwrap() error { return e.Err }
