package rest

import (
	"bytes"
	"flag"
	"html/template"
	"os"
	"path"
	"strings"
	"testing"
)

var rewrite = flag.Bool("rewrite", false, "rewrite docs.html")

func TestDocsPageIsUpToDate(t *testing.T) {
	const source = "docs.html.tmpl"
	doc, _, err := describe()
	if err != nil {
		t.Fatal(err)
	}
	funcs := template.FuncMap{"upper": strings.ToUpper, "base": path.Base}
	page := bytes.NewBufferString("<!-- Code generated from " + source + " by make generate. DO NOT EDIT. -->\n")
	if err := template.Must(template.New(source).Funcs(funcs).ParseFiles(source)).Execute(page, doc); err != nil {
		t.Fatal(err)
	}
	if *rewrite {
		if err := os.WriteFile("docs.html", page.Bytes(), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if !bytes.Equal(page.Bytes(), docsPage) {
		t.Errorf("docs.html is out of date: run go test ./node/rest -run %s -rewrite", t.Name())
	}
}
