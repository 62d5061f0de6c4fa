package main

import (
	"embed"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path"
	"slices"
	"strings"
	"text/template"
)

//go:embed templates
var templates embed.FS

// The template of a page has its file's name. It gives the whole file, or the part between the two markers.
var (
	wholePages  = []string{"docs/design/performance.md", "docs/design/performance.svg"}
	markedPages = []string{"README.md", "docs/reference/nodes.md"}
)

const beginMarker, endMarker = "<!-- make performance writes from here -->\n", "<!-- to here -->\n"

// report is what the templates see.
type report struct {
	run        // the first of Runs
	Runs []run // the main run and then the large run; a trial may have only one of them
}

// render returns the text of each page. If results are missing, it returns the pages and an error.
func render(checkout, results fs.FS) (pages map[string]string, missingErr error) {
	var r report
	for _, name := range []string{"main", "large"} {
		text, err := fs.ReadFile(results, resultsFile(name))
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return nil, err
		}
		r.Runs = append(r.Runs, parse(string(text)))
	}
	if len(r.Runs) == 0 {
		return nil, errors.New("no results are recorded: run make performance")
	}
	r.run, pages = r.Runs[0], map[string]string{}
	all := template.Must(template.New("").Option("missingkey=zero").ParseFS(templates, "templates/*"))
	for _, page := range slices.Concat(wholePages, markedPages) {
		var text strings.Builder
		if err := all.ExecuteTemplate(&text, path.Base(page)+".tmpl", r); err != nil {
			return nil, err
		}
		pages[page] = text.String()
	}
	for _, page := range markedPages {
		text, err := fs.ReadFile(checkout, page)
		before, rest, _ := strings.Cut(string(text), beginMarker)
		_, after, ok := strings.Cut(rest, endMarker)
		if !ok {
			return nil, errors.Join(err, fmt.Errorf("%s lacks the markers of its figures", page))
		}
		pages[page] = before + beginMarker + "\n" + pages[page] + "\n" + endMarker + after
	}
	for _, run := range r.Runs {
		if rows := slices.Sorted(maps.Keys(run.missing)); len(rows) > 0 {
			missingErr = errors.Join(missingErr, fmt.Errorf("not measured: %s", strings.Join(rows, ", ")))
		}
	}
	return pages, missingErr
}
