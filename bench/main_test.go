package main

import (
	"errors"
	"testing"
)

func TestQuickSettingsOfEverySuiteAreValid(t *testing.T) {
	for _, command := range newCommand().Commands() {
		if command.Hidden {
			continue
		}
		if err := errors.Join(command.ParseFlags([]string{"--quick"}), command.PreRunE(command, nil)); err != nil {
			t.Errorf("bench %s --quick: %v", command.Name(), err)
		}
	}
}
