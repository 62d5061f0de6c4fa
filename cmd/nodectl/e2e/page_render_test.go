package e2e

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// rendered returns what a new page shows for the output.
func rendered(t *testing.T, fence outputFence, output string) string {
	t.Helper()
	e := newExamples("```sh\nnodectl client add --until 2031-05-06 --serial 0badc0de\n```\n")
	e.now = func() time.Time { return time.Date(2030, 6, 7, 23, 59, 50, 0, time.UTC) }
	text, err := e.render(t, fence, output)
	if err != nil {
		t.Fatal(err)
	}
	return text
}

func TestOutputSelection(t *testing.T) {
	t.Parallel()
	const offSite = "off-site  stored by offsite; if all nodes were destroyed, you would lose what\n          follows\n"
	const step = "step 1  add client\n        role: fetcher\n"
	fingerprint := "its fingerprint\n" + strings.Repeat(" ", 16) + strings.Repeat("x", 64) + "\n"
	for _, c := range []struct {
		name         string
		fence        outputFence
		output, want string
	}{
		{"whole", outputFence{}, "\none\n\ntwo \n\n", "one\n\ntwo\n"},
		{"gaps", outputFence{pattern: "^[bd]"}, "a\nb\n\nc\nc\n\nd\ne\n", "...\nb\n...\nd\n...\n"},
		{"except", outputFence{pattern: "^note", except: true}, "a\nnote: b\nc\n", "a\n...\nc\n"},
		{"match across a line break", outputFence{pattern: "what follows"}, offSite + "next      row\n", offSite + "...\n"},
		{"rows without a label", outputFence{pattern: "^step 1"}, step + "step 2  end\n", step + "...\n"},
		{"value below its label", outputFence{pattern: "^its"}, fingerprint + "role  x\n", fingerprint + "...\n"},
		{"remark", outputFence{pattern: "^broken"}, "broken  a\n  fix: b\n", "broken  a\n...\n"},
		{"progress", outputFence{}, "a\n\x1b[Kbusy, 1 second\x1b[Kbusy, 2 seconds\nb\n", "a\nb\n"},
		{"final progress", outputFence{}, "\x1b[Kprovision: 0 of 1\x1b[Kprovision: success\n", "provision: success\n"},
		{"prompts", outputFence{}, "passphrase: only bob knows this\n\ntype yes to continue: yes\n", "passphrase:\ntype yes to continue: yes\n"},
		{"test's own", outputFence{}, "systemctl start keycustodian? \n\x1b[1mbold\x1b[0m\n^C", "bold\n"},
	} {
		if got := rendered(t, c.fence, c.output); got != c.want {
			t.Errorf("%s: got\n%swant\n%s", c.name, got, c.want)
		}
	}

	for name, c := range map[string]struct{ pattern, output string }{
		"no match":    {"^b", "a\n"},
		"no output":   {"", ""},
		"bad pattern": {"(", "a\n"},
		"wide table":  {"", "label  " + strings.Repeat("word ", 20) + "\n"},
	} {
		if text, err := newExamples("").render(t, outputFence{pattern: c.pattern}, c.output); err == nil {
			t.Errorf("%s: want an error, got %q", name, text)
		}
	}
}

func TestOutputExamples(t *testing.T) {
	t.Parallel()
	site := filepath.Join(os.TempDir(), "s123")
	placeNames.Store("127.0.0.1:10002", "b")
	for output, want := range map[string]string{
		site + "/a/etc/config.yaml " + site + "/a/data-backup": "/etc/keycustodian/config.yaml /var/lib/keycustodian-backup",
		site + "/alice/x " + site + "/tutorial/env":            "/home/alice/x /tmp/tutorial/env",
		"127.0.0.1:10002 127.0.0.1:10009 127.0.0.1:8200":       "10.0.0.2:7400 127.0.0.1:40001 127.0.0.1:8200",
		"2030-06-07T23:58:01.123Z x-20300607T235801.9Z.backup": "2027-01-03T09:30:00.000Z x-20270103T093000.0Z.backup",
		"expires 2030-06-08T00:59:31Z, or 2030-06-14":          "expires 2027-01-03T10:30:00Z, or 2027-01-10",
		"typed 2031-05-06 0badc0de, 1048576 1000000000":        "typed 2031-05-06 0badc0de, 1048576 1000000000",
	} {
		if got := rendered(t, outputFence{}, output); got != want+"\n" {
			t.Errorf("%s: got %q, want %q", output, got, want)
		}
	}

	const id, otherID = "12345678901234abcdef0123456789ab", "f2345678901234abcdef0123456789ab"
	e := newExamples("")
	full, later := e.replaceValues("first", id), strings.Fields(e.replaceValues("second", otherID+" "+id[:12]+" "+id[:8]))
	if full == id || len(full) != len(id) || later[0] == full || !slices.Equal(later[1:], []string{full[:12], full[:8]}) {
		t.Errorf("the ID became %s, and then another ID and its abbreviations became %v", full, later)
	}
}

// Two outputs are equivalent if another run of the same commands could have printed the second.
func TestOutputComparison(t *testing.T) {
	t.Parallel()
	long := strings.Repeat
	review := func(operators ...string) string {
		text := "step 1  create the cluster\n"
		for i, name := range operators {
			text += fmt.Sprintf("        operator %s, key\n        %s\n", name, long(fmt.Sprint("a", i), 32))
		}
		return text + "        2 of 3 must approve\n"
	}
	waiting := func(approvals int) string {
		const format = "waiting for approvals, %d of 2, expires in 1 hour; approve with: nodectl approve 0badf00d\n"
		return fmt.Sprintf(format, approvals)
	}
	for _, c := range []struct {
		first, second string
		equivalent    bool
	}{
		{"KCV 58ABB1C53A92FB0B KCSDD8BA2CB8D", "KCV 1234567890123456 KCS0123456789", true},
		{"plan 5ef79491bd0e2976", "plan 1234567890123456", true},
		{"kcnode1.a." + long("w5ii", 20), "kcnode1.a." + long("x2", 41), true},
		{"age1" + long("q2", 29), "age1" + long("p3", 29), true},
		{"kct1." + long("a-B_", 10), "kct1." + long("Zz09", 10), true},
		{"vault:v1:" + long("MEUC", 24), "vault:v1:" + long("MEQ/", 23) + "Ag==", true},
		{long("aBz9", 22) + "=", long("Zx+/", 23), true},
		{"-----BEGIN X-----\nMFkw\nAg==\n-----END X-----", "-----BEGIN X-----\nMFkwEw\n-----END X-----", true},
		{"3A:" + long("0B:", 18) + "FF", "11:" + long("C2:", 18) + "00", true},
		{"in 59 minutes 59 seconds, took=1.5s", "in 1 hour, took=980ms", true},
		{"until 23:59 UTC.", "until 2030-06-08 00:01 UTC.", true},
		{"index=9, index  99", "index=10, index  100", true},
		{"2030-06-07T23:58:01Z by a\nopened by  a\nleader  b", "2030-06-07T23:59:01Z by c\nopened by  b\nleader  c", true},
		{"a  10.0.0.1:7400  leader\nb  10.0.0.2:7400  voter", "a  10.0.0.1:7400  voter\nb  10.0.0.2:7400  leader", true},
		{"enabled, on b, compatible with c, a, b", "enabled, on c, a, compatible with a, b, c", true},
		{review("bob", "alice", "carol"), review("carol", "bob", "alice"), true},
		{"NAME   FINGERPRINT\nbob    0badf00d\nalice  deadbeef", "NAME   FINGERPRINT\nalice  0badf00d\nbob    deadbeef", true},
		{"member  b 0badf00d0000\nmember  a deadbeef0000", "member  a 0badf00d0000\nmember  b deadbeef0000", true},
		{"done", "\x1b[Kcreate: success\ndone", true},
		{waiting(0) + waiting(1) + "done", waiting(0) + "done", true},
		{waiting(0) + "done", "done", false},
		{"done", "note: node b has had no contact with a quorum since it started: this result may be out of date\ndone", true},
		{"took 3 tries", "took 14 tries", true}, // by the varying pattern
		{"approved: 1 of 2", "approved: 2 of 2", false},
		{"stored by alice", "stored by bob", false},
		{"broken  a", "broken  b", false},
		{"holders a, b", "holders a, c", false},
		{"0badf00d 0badf00d", "0badf00d deadbeef", false},
		{"/var/lib/keycustodian-backup/backups/some/long/name", "/var/lib/keycustodian-backup/backups/some/other/name", false},
		{"one line", "one line\nand another", false},
	} {
		varying := []string{`\d+ tries`}
		first := comparisonKey(rendered(t, outputFence{}, c.first), varying)
		second := comparisonKey(rendered(t, outputFence{}, c.second), varying)
		if (first == second) != c.equivalent {
			t.Errorf("want equivalent = %v for %q and %q, whose keys are %q and %q", c.equivalent, c.first, c.second, first, second)
		}
	}
}

// However long a temporary path is, the page shows the layout that nodectl would choose for the page's own path.
func TestOutputLayoutDoesNotDependOnPaths(t *testing.T) {
	t.Parallel()
	printTables := func(dir string) string {
		return proctest.OnTerminal(t, pageColumns, func(w io.Writer) {
			cli.Row(w, "stored in", "the directory "+dir+" of this node, which "+strings.Repeat("is long and ", 6)+"ends")
			cli.Row(w, "barely fits", strings.Repeat("so ", 13)+dir)
			cli.Remark(w, "  fix: ", "check that "+dir+" exists, and then run nodectl cluster status --wait")
			fmt.Fprintln(w)
			cli.Header(w, "NAME", "DIRECTORY", "STATE")
			cli.Row(w, "a", dir, "open, and has been so for as long as anybody remembers")
			cli.Row(w, "b", "/srv", "sealed")
		})
	}
	want := printTables("/var/lib/keycustodian")
	for digits := 1; digits <= 30; digits++ {
		dir := filepath.Join(os.TempDir(), "s"+strings.Repeat("1", digits), "a/data")
		if got := rendered(t, outputFence{}, printTables(dir)); got != want {
			t.Errorf("with %s, got\n%swant\n%s", dir, got, want)
		}
	}
}

func TestOutputUpdatesRunInParallel(t *testing.T) {
	t.Parallel()
	const fence = "1. Step\n\n   <!-- output n%d: . -->\n   ```text\n%s   ```\n"
	var before, want string
	for i := range 20 {
		before += fmt.Sprintf(fence, i, "")
		want += fmt.Sprintf(fence, i, fmt.Sprintf("   $%d in 1 second\n\n   end\n", i))
	}
	path := filepath.Join(t.TempDir(), "page.md")
	if err := os.WriteFile(path, []byte(before), 0o600); err != nil {
		t.Fatal(err)
	}
	var writers sync.WaitGroup
	for i := range 20 {
		writers.Go(func() {
			for _, took := range []string{"1 second", "2 seconds"} { // the second text is equivalent, and is not written
				if err := updateFence(path, fmt.Sprint("n", i), fmt.Sprintf("$%d in %s\n\nend\n", i, took), nil); err != nil {
					t.Error(err)
				}
			}
		})
	}
	writers.Wait()
	if err := updateFence(path, "n0", "something else\n", nil); err == nil {
		t.Error("two different outputs were accepted for one fence")
	}
	if got, err := os.ReadFile(path); err != nil || string(got) != want {
		t.Errorf("got %v and\n%s\nwant\n%s", err, got, want)
	}

	p := &page{content: want}
	p.skipOutput("n0")
	if names := p.uncheckedFences(); len(names) != 19 || names[0] != "n1" {
		t.Errorf("the unchecked fences are %v", names)
	}
}
