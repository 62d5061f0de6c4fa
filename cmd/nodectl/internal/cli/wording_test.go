package cli

import (
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
)

func TestRewordedTextsOccurInTheSource(t *testing.T) {
	var source strings.Builder
	for _, dir := range []string{"cmd", "dkek", "fsm", "hsm", "internal/caller", "internal/text/phrase", "node"} {
		err := filepath.WalkDir("../../../../"+dir, func(path string, d fs.DirEntry, err error) error {
			if err != nil || filepath.Ext(path) != ".go" || strings.HasSuffix(path, "_test.go") || d.Name() == "wording.go" {
				return err
			}
			content, err := os.ReadFile(path)
			for line := range strings.Lines(string(content)) {
				if !strings.HasPrefix(strings.TrimSpace(line), "//") {
					source.WriteString(line)
				}
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	for label := range displayLabels {
		if !strings.Contains(source.String(), strconv.Quote(label)) {
			t.Errorf("no code produces the label %q", label)
		}
	}
	for _, text := range displayTexts {
		if !strings.Contains(source.String(), text.fixed) {
			t.Errorf("no code produces the text %q", text.fixed)
		}
	}
}

func TestRewordingSparesPipesAndUsersText(t *testing.T) {
	const detail = "a recovery began a new incarnation"
	for _, c := range []struct {
		got            Cell
		pipe, terminal string
	}{
		{Label("  final"), "  final", "  irreversible"},
		{Label("finally"), "finally", "finally"},
		{Reword(""), "", ""},
		{Reword("replace node b (options 0123abcd)"), "replace node b (options 0123abcd)", "replace node b"},
		{Reword(`"\" one disk is " one disk is x`), `"\" one disk is " one disk is x`, `"\" one disk is " stealing the data disk reveals x`},
		{Reword(`"` + detail), `"` + detail, `"` + detail},
		{RewordDetail("void", detail), detail, "cancelled by a recovery of the cluster"},
		{RewordDetail("denied", detail), detail, detail},
		{RewordWarning("backup", detail), detail, detail},
	} {
		if want := (Cell{c.pipe, c.terminal}); c.got != want {
			t.Errorf("got %#v, want %#v", c.got, want)
		}
	}
	if !ceremonyFailure.MatchString("node a: device S holds in slot 1") {
		t.Error("ceremonyFailure must match a detail that a node returns as an error")
	}
	if !ceremonyFailure.MatchString("ceremony ab ended: void: x") || ceremonyFailure.MatchString("ceremony ab ended: denied: device x") {
		t.Error("ceremonyFailure must match failures, and no denial")
	}
}
