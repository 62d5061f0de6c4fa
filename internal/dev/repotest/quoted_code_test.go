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
	source := flat(compiled.String())
	quotes := 0
	for _, page := range append(sourceFiles(t, inManual), "README.md") {
		if page == "docs/getting-started/use-a-key.md" { // TestUseAKey runs its program
			continue
		}
		for _, quote := range regexp.MustCompile("(?s)```go\n(.*?)```").FindAllStringSubmatch(read(t, page), -1) {
			quotes++
			if !strings.Contains(source, flat(quote[1])) {
				t.Errorf("%s quotes what no example has:\n%s", page, quote[1])
			}
		}
	}
	if quotes < 8 {
		t.Errorf("only %d quotes were found", quotes)
	}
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
