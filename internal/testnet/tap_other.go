//go:build !linux

package testnet

import (
	"errors"
	"os"
)

func openTap(string) (*os.File, error) { return nil, errors.ErrUnsupported }
