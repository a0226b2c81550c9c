package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strings"
	"text/tabwriter"
)

// Output prints results as a table or as JSON.
type Output struct {
	Writer io.Writer
	JSON   bool
}

// Rows prints a table. With -o json, it prints view instead.
func (o Output) Rows(view any, rows [][]string) error {
	if o.JSON {
		return o.Encode(view)
	}
	tw := tabwriter.NewWriter(o.Writer, 0, 0, 2, ' ', 0)
	for _, row := range rows {
		if _, err := fmt.Fprintln(tw, strings.Join(row, "\t")); err != nil {
			return err
		}
	}
	return tw.Flush()
}

// Value prints a formatted text. With -o json, it prints view instead.
func (o Output) Value(view any, format string, args ...any) error {
	if o.JSON {
		return o.Encode(view)
	}
	_, err := fmt.Fprintf(o.Writer, format, args...)
	return err
}

// Encode prints view as JSON.
func (o Output) Encode(view any) error {
	enc := json.NewEncoder(o.Writer)
	enc.SetEscapeHTML(false)
	enc.SetIndent("", "  ")
	return enc.Encode(view)
}

// Plural formats a number with the matching form of a noun.
func Plural(n int, one, many string) string {
	if n == 1 {
		return "1 " + one
	}
	return fmt.Sprintf("%d %s", n, many)
}

// IsTerminal reports whether w is a terminal.
func IsTerminal(w io.Writer) bool {
	f, ok := w.(*os.File)
	if !ok {
		return false
	}
	st, err := f.Stat()
	return err == nil && st.Mode()&os.ModeCharDevice != 0
}
