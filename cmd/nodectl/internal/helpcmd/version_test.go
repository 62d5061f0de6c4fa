package helpcmd

import (
	"runtime/debug"
	"strings"
	"testing"
)

func TestVersionNamesReleaseAndCommit(t *testing.T) {
	checkout := func(modified string) []debug.BuildSetting {
		return []debug.BuildSetting{
			{Key: "vcs.revision", Value: "0123456789abcdef0123456789abcdef01234567"},
			{Key: "vcs.time", Value: "2027-01-31T10:00:00Z"}, {Key: "vcs.modified", Value: modified},
		}
	}
	for _, c := range []struct {
		module   string
		settings []debug.BuildSetting
		want     string
	}{
		{"v0.0.0-20270131100000-0123456789ab", checkout("false"), "(commit 0123456789ab of 2027-01-31)"},
		{"v0.0.0-20270131100000-0123456789ab+dirty", checkout("true"),
			"(commit 0123456789ab of 2027-01-31, with changes)"},
		{"v0.0.0-20270131100000-0123456789ab", nil, "(commit 0123456789ab of 2027-01-31)"}, // go install MODULE@VERSION
		{"(devel)", nil, "(commit not recorded)"},
	} {
		b := newBuildInfo("0.3.0\n", &debug.BuildInfo{Main: debug.Module{Version: c.module}, Settings: c.settings})
		if want := "0.3.0 " + c.want; b.String() != want || b.Version != c.module {
			t.Errorf("%s: %q with the version %s, want %q", c.module, b, b.Version, want)
		}
	}
}

func TestVersionSaysWhatABuildLacks(t *testing.T) {
	for _, has := range []bool{false, true} {
		var text strings.Builder
		buildInfo{Hardware: has, Wipes: has}.write(&text)
		for _, lack := range []string{"keycustodian-hardware", "go install"} {
			if strings.Contains(text.String(), lack) == has {
				t.Errorf("%q in:\n%s", lack, &text)
			}
		}
	}
}
