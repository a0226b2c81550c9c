package base

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
)

func TestDescribeErrorNamesOnlyPlaceholders(t *testing.T) {
	inner := SettingErrorf("set {token}: %w", io.EOF)
	for want, err := range map[string]error{
		"NAME {store} --join":  SettingErrorf("{name} %s", "{store} --join"),
		"JOIN: set TOKEN: EOF": SettingErrorf("{join}: %w", inner),
		"EOF\nset TOKEN: EOF":  errors.Join(io.EOF, inner),
		"EOF (EOF)":            fmt.Errorf("%w (%w)", io.EOF, io.EOF),
		"LISTEN [::1%eth0]":    ErrorFromTemplate(ErrorTemplate(SettingErrorf("{listen} %s", "[::1%eth0]"))),
	} {
		if got := DescribeError(err, strings.ToUpper); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	const want = "--join: set CAIRN_TOKEN: EOF"
	if err := SettingErrorf("{join}: %w", inner); err.Error() != want || !errors.Is(err, io.EOF) {
		t.Errorf("got %v, want %q, wrapping io.EOF", err, want)
	}
}
