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

// releasedPages lists what the messages, help texts and example files of a release refer to: NAME for docs/NAME.md,
// and NAME#ANCHOR for one of its sections.
const releasedPages = `
	agent agent-vault agent-vault-tokens all-limits api-certificate approvals audit audit-records audit-verify
	backups clocks devices disk-space drills embedding embedding-database emulated-card escrow format limits
	metrics monitoring move-node operations performance pins pkcs11-token rekey repair repair-device
	repair-device-errors repair-host repair-quorum repair-seal repair-shares seal-secret settings stolen threats
	upgrade

	design/threats getting-started/containers getting-started/install integration/agent integration/agent-pkcs11
	integration/agent-vault integration/embedding integration/transit reference/all-limits reference/devices
	reference/settings repair/repair repair/repair-device repair/repair-diverged repair/repair-everything
	repair/repair-host repair/repair-logs repair/repair-node repair/repair-quorum repair/repair-shares
	repair/repair-start repair/stolen tasks/apply tasks/attestation tasks/audit tasks/backups tasks/clients
	tasks/escrow tasks/existing-card tasks/key-import tasks/keys tasks/members tasks/monitoring
	tasks/offsite-backups tasks/pins tasks/rekey tasks/seal-secret tasks/smartcard-hsm tasks/upgrade

	getting-started/containers-card reference/backups repair/repair-clock repair/repair-disk repair/repair-rekey
	repair/repair-restart tasks/drills tasks/escrow-storage tasks/pkcs11-token tasks/scratch-device

	integration/embedding#try-the-example integration/embedding#use-your-databases-raft-log
	repair/repair-device#errors repair/repair-start#correct-a-clock repair/repair-start#restore-the-seal-secret
	tasks/backups#give-hardware-a-scratch-token tasks/backups#run-a-drill tasks/clients#rate-limits-and-hours
	tasks/existing-card#if-it-fails tasks/existing-card#save-what-exists-only-in-the-card tasks/keys#certificates
	tasks/members#add-a-node tasks/members#run-members-far-apart tasks/smartcard-hsm#emulate-a-card`

// releasedTitles lists, for each page, the sections that a release refers to by title instead of by anchor.
var releasedTitles = map[string][]string{
	"format":               {"Private keys of an import", "Signed statements"},
	"integration/agent":    {"As a service"},
	"repair/repair-quorum": {"If the lost nodes return"},
	"tasks/seal-secret":    {"Without a TPM"},
	"operations": {
		"A database with custodians in it was restored", "Clocks", "The seal secret", "Too few nodes are left", "Without a TPM",
	},
}

// A page that a release names is still there, or has a row in the table of former names, from which the packages and
// the website generate a forwarding page. A section that a release names still has its anchor.
func TestFormerPagesCanBeFound(t *testing.T) {
	t.Chdir(root)
	const table = "docs/operations.md"
	rows := read(t, table)
	for released := range strings.FieldsSeq(releasedPages) {
		name, section, hasSection := strings.Cut(released, "#")
		page, err := os.ReadFile("docs/" + name + ".md")
		switch {
		case hasSection && !slices.Contains(anchorsOf(string(page)), section):
			t.Errorf(`a release names docs/%s.md#%s: restore the heading, or leave <a id="%[2]s"></a> and a link on that page`, name, section)
		case err != nil && !strings.Contains(rows, "\n| `"+name+".md` | ["):
			t.Errorf("a release names docs/%s.md, which is neither a page nor a row of %s", name, table)
		case err == nil && strings.Contains(rows, "\n| `"+name+".md` | ["):
			t.Errorf("docs/%s.md exists, so a forwarding page would replace it: remove its row from %s", name, table)
		}
	}
}

// A reader searches the page for a title that a message quotes, so an invisible anchor is not enough. The title must
// be a heading, or be on a line with a link to the section's new place.
func TestFormerTitlesCanBeFound(t *testing.T) {
	t.Chdir(root)
	for name, titles := range releasedTitles {
		lines := strings.Split(read(t, "docs/"+name+".md"), "\n")
		for _, title := range titles {
			leadsToSection := func(line string) bool {
				return strings.Contains(line, title) && (headingRow.MatchString(line) || linkTarget.MatchString(line))
			}
			if !slices.ContainsFunc(lines, leadsToSection) {
				t.Errorf("a release names %q in docs/%s.md: restore the heading, or leave a link with that title", title, name)
			}
		}
	}
}

func TestAnchorsOfHeadingsAndElements(t *testing.T) {
	page := "# Keys\n\n## Keys\n\n<a id=\"old\"></a><a id=\"older\"></a>\n\n" +
		"Write `<a id=\"quoted\"></a>`.\n\n```\n<a id=\"fenced\"></a>\n```\n"
	if got, want := anchorsOf(page), []string{"keys", "keys-1", "old", "older"}; !slices.Equal(got, want) {
		t.Errorf("got the anchors %q, want %q", got, want)
	}
}

// The pages and sections that code, units and examples name exist. A section must be a heading, because an <a id>
// marks a line that only forwards the readers of earlier releases.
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
			} else if section != "" && !slices.Contains(headingAnchorsOf(read(t, page)), section) {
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
	anchorTag  = regexp.MustCompile(`<a id="([^"]+)">`)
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

// headingAnchorsOf returns the anchors of a page's headings. GitHub numbers repeated headings.
func headingAnchorsOf(page string) (anchors []string) {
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

// anchorsOf returns the anchors of a page's headings and <a id> elements.
func anchorsOf(page string) []string {
	anchors := headingAnchorsOf(page)
	page = fencedCode.ReplaceAllString(page, "")
	for _, tag := range anchorTag.FindAllStringSubmatch(inlineCode.ReplaceAllString(page, ""), -1) {
		anchors = append(anchors, tag[1])
	}
	return anchors
}
