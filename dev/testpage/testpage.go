// Package testpage checks that generated files, and the generated sections of the manual, match the code. Only tests
// import it. "make generate" runs those tests with -update, which makes them write the files.
//
// Within a page, each generated section is enclosed by two marker comments:
//
//	<!-- settings: begin -->
//	<!-- settings: end -->
//
// A test in the documented package generates the section and passes it to [Check]. [CheckFile] is for a whole file.
package testpage

import (
	"bytes"
	"flag"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// Update is the flag -update of the tests that import this package.
var Update = flag.Bool("update", false, "write the generated files again")

// command rewrites the generated files, by running script.
const command, script = "make generate", "dev/generate.sh"

// Check compares a part of a page in docs/reference with want, or writes it with -update. The first lines of the
// page must name the command that does that.
func Check(t *testing.T, page, part, want string) {
	t.Helper()
	RequireListed(t)
	root, _ := locatePackage(t)
	page = "docs/reference/" + page
	path := filepath.Join(root, page)
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if head, _, _ := strings.Cut(string(content), "\n# "); !strings.Contains(head, command) {
		t.Errorf("%s needs a comment above its title with: %s", page, command)
	}
	begin, end := "<!-- "+part+": begin -->\n", "<!-- "+part+": end -->\n"
	before, rest, begins := strings.Cut(string(content), begin)
	have, after, ends := strings.Cut(rest, end)
	want = "\n" + strings.TrimSpace(want) + "\n\n"
	switch {
	case !begins || !ends:
		t.Errorf("%s lacks the lines %q and %q", page, begin, end)
	case have == want:
	case *Update:
		if err := os.WriteFile(path, []byte(before+begin+want+end+after), 0o644); err != nil {
			t.Fatal(err)
		}
	default:
		t.Errorf("the part %q of %s is out of date: run %s", part, page, command)
	}
}

// siteDir holds the reference pages that only the website has. dev/site/hooks.py reads them from there.
// The directory is hidden, so that the tests of the repository skip it.
const siteDir = "bin/.site-pages/reference"

// WriteForSite writes a reference page that is not committed, if the test runs with -update, as in "make site".
func WriteForSite(t *testing.T, page, content string) {
	t.Helper()
	if !*Update {
		return
	}
	root, _ := locatePackage(t)
	dir := filepath.Join(root, siteDir)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(dir, page), []byte(content), 0o644); err != nil {
		t.Fatal(err)
	}
}

// CheckFile compares the file at path with want, or writes it with -update.
func CheckFile(t *testing.T, path string, want []byte) {
	t.Helper()
	RequireListed(t)
	have, err := os.ReadFile(path)
	switch {
	case err == nil && bytes.Equal(have, want):
	case *Update:
		if err := os.WriteFile(path, want, 0o644); err != nil {
			t.Fatal(err)
		}
	default:
		t.Errorf("%s is out of date: run %s", path, command)
	}
}

// RequireListed fails the test unless "make generate" runs it. [Check] and [CheckFile] call it. A test that writes a
// file itself must call it before changing the working directory.
func RequireListed(t *testing.T) {
	t.Helper()
	root, pkg := locatePackage(t)
	content, err := os.ReadFile(filepath.Join(root, script))
	if err != nil {
		t.Fatal(err)
	}
	test, _, _ := strings.Cut(t.Name(), "/")
	for line := range strings.Lines(string(content)) {
		tests, ok := strings.CutPrefix(line, "update ./"+pkg+" ")
		if ok && slices.Contains(strings.Fields(tests), test) {
			return
		}
	}
	t.Errorf("%s does not run this test: add to %s: update ./%s %s", command, script, pkg, test)
}

// locatePackage returns the root of the module, and the path from there to the package under test.
func locatePackage(t *testing.T) (root, pkg string) {
	t.Helper()
	root, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}
	for root != filepath.Dir(root) {
		if _, err := os.Stat(filepath.Join(root, "go.mod")); err == nil {
			return root, filepath.ToSlash(pkg)
		}
		root, pkg = filepath.Dir(root), filepath.Join(filepath.Base(root), pkg)
	}
	t.Fatal("the working directory is in no module")
	return "", ""
}

// Table returns a Markdown table. The first row has the titles.
func Table(rows [][]string) string {
	var out strings.Builder
	for i, row := range rows {
		out.WriteString("|")
		for _, cell := range row {
			out.WriteString(" " + strings.ReplaceAll(cell, "|", `\|`) + " |")
		}
		out.WriteString("\n")
		if i == 0 {
			out.WriteString(strings.Repeat("|---", len(row)) + "|\n")
		}
	}
	return out.String()
}

var (
	markupEscaper = strings.NewReplacer(`\`, `\\`, "*", `\*`, "<", `\<`, "[", `\[`, "~", `\~`, "$", `\$`, "\n", " ")
	pageName      = regexp.MustCompile(`\bdocs/((?:[a-z-]+/)?([a-z0-9-]+\.md)(?:#[a-z0-9-]+)?)`)
	// verbatim matches flags and URLs. GitHub would break lines in the former, and make links of the latter.
	verbatim = regexp.MustCompile(`\B--[a-z][a-z0-9-]*|\b[a-z+]+://[\w/:]*\w`)
)

// Text returns a text of the program as one line of Markdown. Pages that it names become links.
func Text(text string) string {
	parts := strings.Split(text, "`")
	for i := 0; i < len(parts); i += 2 { // the others are between backquotes already
		parts[i] = pageName.ReplaceAllString(verbatim.ReplaceAllString(markupEscaper.Replace(parts[i]), "`$0`"),
			"[$2](../$1)")
	}
	return strings.Join(parts, "`")
}

// Code returns a text between backquotes, and an empty text as it is.
func Code(text string) string {
	if text == "" {
		return ""
	}
	return "`" + text + "`"
}
