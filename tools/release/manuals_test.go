package main

import (
	"slices"
	"testing"
	"time"
)

func TestManPage(t *testing.T) {
	r := &release{version: "1.2.0", date: time.Unix(0, 0).UTC()}
	page, subcommands := r.manPage([]string{"cairn", "node"}, "List nodes", `List the cluster's nodes.

Exit codes:
  0   done

Usage:
  cairn node [command]

Examples:
  cairn node ls \
    -o json

Available Commands:
  help         Help about any command

Key-Value Store Commands:
  safe-to-stop Check nodes

Output Flags:
  -o, --output FORMAT
              .json or
              table

Use "cairn node [command] --help" for more information about a command.
`)
	const want = `.TH CAIRN-NODE 1 1970-01-01 "Cairn 1.2.0" "Cairn Manual"
.nh
.ad l
.SH NAME
cairn\-node \- List nodes
.SH SYNOPSIS
.nf
  cairn node [command]
.fi
.SH DESCRIPTION
List the cluster\(aqs nodes.
.PP
.nf
Exit codes:
  0   done
.fi
.SH COMMANDS
.TP
.BR cairn\-node\-safe\-to\-stop (1)
Check nodes
.SH OPTIONS
.TP
\fB\-o, \-\-output FORMAT\fR
\&.json or table
.SH EXAMPLES
.nf
  cairn node ls \e
    \-o json
.fi
.SH SEE ALSO
.BR cairn (1)
`
	if page != want {
		t.Errorf("got page:\n%s\nwant:\n%s", page, want)
	}
	if want := []subcommand{{"safe-to-stop", "Check nodes"}}; !slices.Equal(subcommands, want) {
		t.Errorf("got subcommands %v, want %v", subcommands, want)
	}
}
