//go:build !linux

package local

import "errors"

func exchange(string, string) error { return errors.ErrUnsupported }
