package repotest

import (
	"path"
	"regexp"
	"strings"
	"testing"
)

const (
	maxPages = 62
	// wordsPerSentence converts a budget of words into one of sentences, so that compressing sentences gains nothing.
	wordsPerSentence = 13
)

// The groups of files that share a budget.
const (
	manualPages    = "the pages in docs"
	designFiles    = "the DESIGN.md files"
	readme         = "README.md"
	otherRootPages = "the other pages in the root"
)

// maxWords is the budget of each group. Do not raise these: remove a subject instead.
var maxWords = map[string]int{manualPages: 75_000, designFiles: 42_000, readme: 800, otherRootPages: 9_500}

var (
	tableRow    = regexp.MustCompile(`(?m)^\|.*$`)
	htmlComment = regexp.MustCompile(`(?s)<!--.*?-->`)
	sentenceEnd = regexp.MustCompile("[\\pL)`][.?!]\\**\\s")
)

// budgetGroup returns the group whose budget includes the file, or "" if there is none.
func budgetGroup(name string) string {
	switch {
	case inManual(name):
		return manualPages
	case path.Base(name) == "DESIGN.md":
		return designFiles
	case name == "README.md":
		return readme
	case path.Dir(name) == "." && path.Ext(name) == ".md":
		return otherRootPages
	}
	return ""
}

// countSentences counts the sentences of a page's prose, without its code, tables and comments.
func countSentences(page string) int {
	for _, other := range []*regexp.Regexp{fencedCode, htmlComment, tableRow} {
		page = other.ReplaceAllString(page, "")
	}
	return len(sentenceEnd.FindAllString(page, -1))
}

// Each group of files is within its budget. Words are counted as wc -w counts them, so commands, output and generated
// text are included.
func TestTheManualStaysShort(t *testing.T) {
	t.Chdir(root)
	words, sentences := map[string]int{}, map[string]int{}
	for _, name := range sourceFiles(t, func(name string) bool { return budgetGroup(name) != "" }) {
		group, text := budgetGroup(name), read(t, name)
		words[group] += len(strings.Fields(text))
		sentences[group] += countSentences(text)
	}
	for group, budget := range maxWords {
		t.Logf("%s: %d of %d words, %d of %d sentences", group, words[group], budget, sentences[group], budget/wordsPerSentence)
		switch {
		case words[group] == 0:
			t.Errorf("%s: no file was found", group)
		case words[group] > budget:
			t.Errorf("%s: too many words: remove a subject", group)
		case sentences[group] > budget/wordsPerSentence:
			t.Errorf("%s: too many sentences: remove a subject instead of shortening sentences", group)
		}
	}
	if pages := len(sourceFiles(t, inManual)); pages > maxPages {
		t.Errorf("docs has %d pages, but must have at most %d", pages, maxPages)
	}
}

// The manual describes today's release. Only the pages on upgrades and formats name a release of the changelog.
func TestPagesNameNoRelease(t *testing.T) {
	t.Chdir(root)
	var numbers []string
	headingOrRow := regexp.MustCompile(`(?m)^(?:##|\|) (\d+\.\d+\.\d+)`)
	for _, match := range headingOrRow.FindAllStringSubmatch(read(t, "CHANGELOG.md"), -1) {
		numbers = append(numbers, regexp.QuoteMeta(match[1]))
	}
	if len(numbers) == 0 {
		t.Fatal("CHANGELOG.md has no release")
	}
	release := regexp.MustCompile(`(?m)(?:^|[\s(])(` + strings.Join(numbers, "|") + `)\b`)
	for _, page := range sourceFiles(t, inManual) {
		if page == "docs/tasks/upgrade.md" || page == "docs/format.md" {
			continue
		}
		for _, match := range release.FindAllStringSubmatch(fencedCode.ReplaceAllString(read(t, page), ""), -1) {
			t.Errorf("%s names release %s: move the remark to CHANGELOG.md, or write another program's version as v%[2]s",
				page, match[1])
		}
	}
}
