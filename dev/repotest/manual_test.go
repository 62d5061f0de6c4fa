package repotest

import (
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// Every relative link and image of a page leads to a file, and its anchor to a heading there.
func TestLinksResolve(t *testing.T) {
	t.Chdir(root)
	anchors, found := map[string][]string{}, 0
	pages := sourceFiles(t, func(name string) bool { return strings.HasSuffix(name, ".md") })
	for _, page := range pages {
		anchors[page] = anchorsOf(read(t, page))
	}
	for _, page := range pages {
		for _, l := range linksOf(t, page) {
			found++
			if _, err := os.Stat(l.file); err != nil {
				t.Errorf("%s links to %s, which does not exist", page, l.file)
			} else if l.anchor != "" && strings.HasSuffix(l.file, ".md") && !slices.Contains(anchors[l.file], l.anchor) {
				t.Errorf("%s links to %s#%s, which has no such heading", page, l.file, l.anchor)
			}
		}
	}
	if found == 0 {
		t.Error("no link was found")
	}
}

func TestIndexLinksEveryPage(t *testing.T) {
	t.Chdir(root)
	const index = "docs/README.md"
	links := linksOf(t, index)
	for _, page := range sourceFiles(t, inManual) {
		if page != index && !slices.ContainsFunc(links, func(l link) bool { return l.file == page }) {
			t.Errorf("%s does not link to %s", index, page)
		}
	}
}

func TestAnchorsOfHeadings(t *testing.T) {
	page := "# Keys\n\n## Keys\n\n```\n# fenced\n```\n"
	if got, want := anchorsOf(page), []string{"keys", "keys-1"}; !slices.Equal(got, want) {
		t.Errorf("got the anchors %q, want %q", got, want)
	}
}

// The pages and sections that code, units and examples name exist.
func TestNamedPagesExist(t *testing.T) {
	t.Chdir(root)
	named, found := regexp.MustCompile(`\bdocs/[a-z0-9/-]+\.md\b(?:#[a-z0-9-]+)?`), 0
	for _, file := range sourceFiles(t, func(name string) bool {
		return strings.HasSuffix(name, ".go") || strings.HasPrefix(name, "docs/examples/") || strings.HasPrefix(name, "packaging/")
	}) {
		for _, name := range named.FindAllString(read(t, file), -1) {
			found++
			page, section, _ := strings.Cut(name, "#")
			if _, err := os.Stat(page); err != nil {
				t.Errorf("%s names %s, which does not exist", file, page)
			} else if section != "" && !slices.Contains(anchorsOf(read(t, page)), section) {
				t.Errorf("%s names %s, which has no such heading", file, name)
			}
		}
	}
	if found == 0 {
		t.Error("no name of a page was found")
	}
}

// inManual reports whether a file is a page of the manual.
func inManual(name string) bool { return strings.HasPrefix(name, "docs/") && path.Ext(name) == ".md" }

// sourceFiles returns the wanted files of the tree, outside hidden folders and testdata.
func sourceFiles(t *testing.T, wanted func(name string) bool) (names []string) {
	t.Helper()
	err := filepath.WalkDir(".", func(name string, entry fs.DirEntry, err error) error {
		switch name = filepath.ToSlash(name); {
		case err != nil:
			return err
		case entry.IsDir() && name != "." && strings.HasPrefix(entry.Name(), "."):
			return fs.SkipDir
		case entry.Type().IsRegular() && wanted(name) && (!strings.Contains(name, "testdata/") || entry.Name() == "README.md"):
			names = append(names, name)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return names
}

// link is where a relative link leads. The file's path is from the root.
type link struct{ file, anchor string }

var (
	fencedCode = regexp.MustCompile("(?ms)^ *```.*?^ *```")
	inlineCode = regexp.MustCompile("`[^`\n]*`")
	linkTarget = regexp.MustCompile(`(?m)\]\(([^()\s]+)(?: "[^"]*")?\)|<(?:img|a) [^>]*?(?:src|href)="([^"]+)"|^\[[^\]\n]+\]: +(\S+)$`)
	headingRow = regexp.MustCompile(`(?m)^#{1,6} +(.+)$`)
)

func linksOf(t *testing.T, page string) (links []link) {
	t.Helper()
	text := inlineCode.ReplaceAllString(fencedCode.ReplaceAllString(read(t, page), ""), "code")
	for _, match := range linkTarget.FindAllStringSubmatch(text, -1) {
		switch target, err := url.Parse(strings.Join(match[1:], "")); {
		case err != nil:
			t.Errorf("%s: %v", page, err)
		case target.Scheme != "":
		case target.Path == "":
			links = append(links, link{page, target.Fragment})
		default:
			links = append(links, link{path.Join(path.Dir(page), target.Path), target.Fragment})
		}
	}
	return links
}

// anchorsOf returns the anchors of a page's headings. GitHub numbers repeated headings.
func anchorsOf(page string) (anchors []string) {
	page = fencedCode.ReplaceAllString(page, "")
	seen := map[string]int{}
	for _, heading := range headingRow.FindAllStringSubmatch(page, -1) {
		name := anchor(linkTarget.ReplaceAllString(heading[1], ""))
		if seen[name]++; seen[name] > 1 {
			name = fmt.Sprintf("%s-%d", name, seen[name]-1)
		}
		anchors = append(anchors, name)
	}
	return anchors
}
