package repotest

import (
	"maps"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

const (
	budgetsFile = "internal/dev/repotest/testdata/budgets.txt"
	maxPages    = 62
	// wordsPerSentence converts a budget of words into one of sentences, so that compressing sentences gains nothing.
	wordsPerSentence = 13
)

// maxWords is the most that the budgets of each group may add up to. Do not raise these: remove a subject instead.
var maxWords = map[string]int{"docs": 75_000, "DESIGN.md": 42_000, "README.md": 800}

var (
	tableRow    = regexp.MustCompile(`(?m)^\|.*$`)
	htmlComment = regexp.MustCompile(`(?s)<!--.*?-->`)
	sentenceEnd = regexp.MustCompile("[\\pL)`][.?!]\\**\\s")
)

// budgetGroup returns the group whose sum includes the file, or "" if the file needs no budget. Each file in the root
// is a group of its own.
func budgetGroup(name string) string {
	switch {
	case inManual(name):
		return "docs"
	case path.Base(name) == "DESIGN.md":
		return "DESIGN.md"
	case path.Dir(name) == "." && path.Ext(name) == ".md":
		return name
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

func readBudgets(t *testing.T) map[string]int {
	t.Helper()
	budgets := map[string]int{}
	for line := range strings.Lines(read(t, budgetsFile)) {
		if line = strings.TrimSpace(line); line == "" || strings.HasPrefix(line, "#") {
			continue
		}
		name, number, _ := strings.Cut(line, " ")
		words, err := strconv.Atoi(number)
		if err != nil || words <= 0 || budgets[name] != 0 {
			t.Fatalf("%s: %q must be a file that is not listed yet, and its number of words", budgetsFile, line)
		}
		budgets[name] = words
	}
	return budgets
}

// Every page, design and root file is within its budget, and the budgets are within their sums. Words are counted as
// wc -w counts them, so commands, output and generated text are included.
func TestTheManualStaysShort(t *testing.T) {
	t.Chdir(root)
	budgets, sums := readBudgets(t), map[string]int{}
	for _, name := range sourceFiles(t, func(name string) bool { return budgetGroup(name) != "" }) {
		text := read(t, name)
		budget, isListed := budgets[name]
		delete(budgets, name)
		sums[budgetGroup(name)] += budget
		switch words, sentences := len(strings.Fields(text)), countSentences(text); {
		case !isListed:
			t.Errorf("%s has %d words, but no budget in %s", name, words, budgetsFile)
		case words > budget:
			t.Errorf("%s has %d words, and a budget of %d: remove a subject, or take words from another budget in %s",
				name, words, budget, budgetsFile)
		case sentences > budget/wordsPerSentence:
			t.Errorf("%s has %d sentences, and a budget of %d: remove a subject instead of shortening sentences",
				name, sentences, budget/wordsPerSentence)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(budgets)) {
		t.Errorf("%s lists %s, which does not exist or needs no budget", budgetsFile, name)
	}
	for group, limit := range maxWords {
		if sums[group] > limit {
			t.Errorf("the budgets of %s add up to %d words, but must be at most %d", group, sums[group], limit)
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
	for _, heading := range regexp.MustCompile(`(?m)^## (\d+\.\d+\.\d+)`).FindAllStringSubmatch(read(t, "CHANGELOG.md"), -1) {
		numbers = append(numbers, regexp.QuoteMeta(heading[1]))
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
