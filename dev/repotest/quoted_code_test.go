package repotest

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// The pages quote only code that is compiled: each block of Go is in a file of the examples.
func TestQuotedCodeIsCompiled(t *testing.T) {
	t.Chdir(root)
	source := exampleSource(t)
	quotes := 0
	for _, page := range append(sourceFiles(t, inManual), "README.md") {
		for _, quote := range regexp.MustCompile("(?s)```go\n(.*?)```").FindAllStringSubmatch(read(t, page), -1) {
			quotes++
			if !strings.Contains(source, flat(quote[1])) {
				t.Errorf("%s quotes what no example has:\n%s", page, quote[1])
			}
		}
	}
	if quotes == 0 {
		t.Error("no quote was found")
	}
}

// exampleOutput matches a block of Go, the marker "example output", and the text fence below it.
var exampleOutput = regexp.MustCompile("```go\n([^`]*)```\n\n<!-- example output -->\n```text\n([^`]*)```")

// The output that a page shows for a block of Go is the Output comment that follows the block in an example, which
// go test compares with what the example prints.
func TestQuotedOutputIsChecked(t *testing.T) {
	t.Chdir(root)
	source := strings.ReplaceAll(exampleSource(t), "// Output: ", "// Output:\n// ")
	outputs := 0
	for _, page := range sourceFiles(t, inManual) {
		text := read(t, page)
		quotes := exampleOutput.FindAllStringSubmatch(text, -1)
		if len(quotes) != strings.Count(text, "<!-- example output") {
			t.Errorf("%s: the marker \"example output\" must be between a go fence and a text fence", page)
		}
		for _, quote := range quotes {
			outputs++
			ending := flat(quote[1]) + "// Output:\n"
			for line := range strings.Lines(quote[2]) {
				ending += "// " + line
			}
			if !strings.Contains(source, ending+"}") {
				t.Errorf("%s: no example ends with\n%s", page, ending)
			}
		}
	}
	if outputs == 0 {
		t.Error("no output of an example was found")
	}
}

// exampleSource returns the code that pages may quote, without indentation.
func exampleSource(t *testing.T) string {
	t.Helper()
	var compiled strings.Builder
	for _, pattern := range []string{
		"cmd/sealedkv/*.go", "node/example*_test.go", "node/*/example*_test.go", "node/etcdraft/notary/*.go",
		"hsm/standalone/example_test.go",
	} {
		files, err := filepath.Glob(pattern)
		if err != nil || len(files) == 0 {
			t.Fatalf("%s: %v, %v", pattern, files, err)
		}
		for _, file := range files {
			compiled.WriteString(read(t, file))
		}
	}
	return flat(compiled.String())
}

// flat returns text without indentation, which a quote in a list does not keep.
func flat(text string) string { return regexp.MustCompile(`(?m)^[ \t]+`).ReplaceAllString(text, "") }

func read(t *testing.T, file string) string {
	t.Helper()
	content, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return string(content)
}
