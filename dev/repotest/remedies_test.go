package repotest

import (
	"regexp"
	"strings"
	"testing"
)

var (
	// remedyMark follows a remedy in a page. It names the tests that run the remedy, or says why none can.
	remedyMark = regexp.MustCompile(`<!-- (?:test: (Test\w+(?:, Test\w+)*)|untested: [^>\n]+) -->`)
	// headingStart matches where a section begins.
	headingStart = regexp.MustCompile(`(?m)^#+ `)
	// procedure matches numbered steps, or a block of commands.
	procedure = regexp.MustCompile(`(?m)^1\. |\n\n {4}\S`)
	// troubleshooting matches a heading or a column that announces remedies.
	troubleshooting = regexp.MustCompile(`\A(?:If it fails|When .* (?:is refused|is missing))|\| (?:what to do|undo with) \|`)
)

// The tests that the manual names for its remedies exist. Every procedure of a repair page names one, and so does
// every section about trouble.
func TestRemediesNameTheirTests(t *testing.T) {
	t.Chdir(root)
	tests, declared := map[string]bool{}, regexp.MustCompile(`(?m)^func (Test\w+)\(`)
	for _, file := range sourceFiles(t, func(name string) bool { return strings.HasSuffix(name, "_test.go") }) {
		for _, found := range declared.FindAllStringSubmatch(read(t, file), -1) {
			tests[found[1]] = true
		}
	}
	marks := 0
	for _, page := range append(sourceFiles(t, inManual), "README.md") {
		text := read(t, page)
		if strings.HasPrefix(text, "<!--") { // generated
			continue
		}
		isRepairPage := strings.HasPrefix(page, "docs/repair/repair") || page == "docs/repair/restore.md"
		for _, section := range headingStart.Split(fencedCode.ReplaceAllString(text, ""), -1) {
			heading, _, _ := strings.Cut(section, "\n")
			found := remedyMark.FindAllStringSubmatch(section, -1)
			marks += len(found)
			if len(found) != strings.Count(section, "<!-- test")+strings.Count(section, "<!-- untested") {
				t.Errorf("%s, %q: a comment does not match %s", page, heading, remedyMark)
			}
			if found == nil && (troubleshooting.MatchString(section) || (isRepairPage && procedure.MatchString(section))) {
				t.Errorf("%s, %q: end each remedy with <!-- test: TestName -->, or with <!-- untested: why -->", page, heading)
			}
			for _, mark := range found {
				for name := range strings.FieldsSeq(strings.ReplaceAll(mark[1], ",", "")) {
					if !tests[name] {
						t.Errorf("%s, %q names %s, which does not exist", page, heading, name)
					}
				}
			}
		}
	}
	if marks == 0 {
		t.Error("no remedy was found")
	}
}
