package main

import (
	"flag"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/node/api"
)

var namesFile = flag.String("names", "", "write this build's names to `FILE` for make released, and test nothing")

// Every name that the previous release's user docs show still exists, unless the changelog has its upgrade step.
func TestReleasedNamesExist(t *testing.T) {
	t.Parallel()
	current := currentNames(t)
	if *namesFile != "" {
		if err := os.WriteFile(*namesFile, []byte(strings.Join(current, "\n")+"\n"), 0o644); err != nil {
			t.Fatal(err)
		}
		return
	}
	lists, err := filepath.Glob("../../testdata/released/*/documented.txt")
	if err != nil || len(lists) != 1 {
		t.Fatalf("got the lists %q and error %v, want only the list of the previous release", lists, err)
	}
	documented := strings.Split(strings.TrimSpace(readText(t, lists[0])), "\n")
	for _, name := range unexplainedRemovals(documented, current, readText(t, "../../CHANGELOG.md")) {
		t.Errorf("%s is gone: restore it, or name it in the changelog's upgrade steps (see TESTING.md)", name)
	}
}

func TestRemovedNamesNeedAnUpgradeStep(t *testing.T) {
	documented := []string{
		"command key", "command key sign", "flag key sign --in", "route POST /v1/key/sign",
		"package node/client", "go client.Client", "go client.Client.Sign",
	}
	const heading = "\n## Unreleased\n\n### Upgrade steps\n"
	for _, c := range []struct{ removed, changelog, want string }{
		{"--in", heading, "flag key sign --in"},
		{"--in", heading + "`key sign` has no `--in`", ""},
		{"--in", heading + "`nodectl ... --in` is gone from all commands", ""},
		{"--in", heading + "`key sign --input` and `key verify`", "flag key sign --in"},
		{"key sign", heading + "`nodectl key\n  sign`", ""},
		{"key sign", heading + "`key signature`", "command key sign"},
		{"key sign", heading + "\n### New\n`key sign`", "command key sign"},
		{"key sign", "\n## Unreleased\n\n## 0.8.0\n\n### Upgrade steps\n`key sign`", "command key sign"},
		{"/v1/", heading + "`POST /v1/key/sign`", ""},
		{"/v1/", heading + "`/v1/key/sign/batch`", "route POST /v1/key/sign"},
		{"client", heading + "`node/client`", ""},
		{"client.Client", heading + "`client.Client.Sign`", "go client.Client"},
	} {
		current := slices.DeleteFunc(slices.Clone(documented), func(name string) bool {
			return strings.Contains(name, c.removed)
		})
		if got := strings.Join(unexplainedRemovals(documented, current, c.changelog), ", "); got != c.want {
			t.Errorf("without %s, and with the changelog %q: got %q, want %q", c.removed, c.changelog, got, c.want)
		}
	}
}

// unexplainedRemovals returns the documented names that are neither current nor in the upgrade steps of the
// changelog's newest section. It omits the parts of a name that is gone, such as the flags of a command.
func unexplainedRemovals(documented, current []string, changelog string) (unexplained []string) {
	_, newest, _ := strings.Cut(changelog, "\n## ")
	newest, _, _ = strings.Cut(newest, "\n## ")
	_, steps, _ := strings.Cut(newest, "\n### Upgrade steps\n")
	steps, _, _ = strings.Cut(steps, "\n### ")
	codeSpans := strings.Join(regexp.MustCompile("`[^`]+`").FindAllString(steps, -1), " ")
	words := " " + strings.Join(strings.Fields(strings.ReplaceAll(codeSpans, "`", " ; ")), " ") + " "
	inSteps := func(name string) bool { return name == "" || strings.Contains(words, " "+name+" ") }

	gone := slices.DeleteFunc(slices.Clone(documented), func(line string) bool {
		return slices.Contains(current, line)
	})
	for _, line := range gone {
		kind, name, _ := strings.Cut(line, " ")
		isExplained := inSteps(name)
		switch kind {
		case "flag":
			command, flagName, _ := strings.Cut(name, "--")
			namesCommand := inSteps(strings.TrimSpace(command)) || inSteps("nodectl ... --"+flagName)
			isExplained = namesCommand && inSteps("--"+flagName)
		case "route":
			_, path, _ := strings.Cut(name, " ")
			isExplained = inSteps(path)
		}
		if !isExplained && !slices.ContainsFunc(gone, func(whole string) bool { return isPartOf(line, whole) }) {
			unexplained = append(unexplained, line)
		}
	}
	return unexplained
}

// isPartOf reports whether the line part names a subcommand, flag, declaration or member of the line whole.
func isPartOf(part, whole string) bool {
	switch kind, name, _ := strings.Cut(whole, " "); kind {
	case "command":
		return strings.HasPrefix(part, whole+" ") || strings.HasPrefix(part, "flag "+name+" ")
	case "package":
		return strings.HasPrefix(part, "go "+filepath.Base(name)+".")
	}
	return strings.HasPrefix(part, whole+".")
}

// currentNames lists this build's names, each as its kind, a space and the name. A flag is listed with every command
// that accepts it, except that the global flags are listed once.
func currentNames(t *testing.T) (names []string) {
	add := func(words ...string) {
		names = append(names, strings.Join(strings.Fields(strings.Join(words, " ")), " "))
	}
	app := &cli.App{Getenv: func(string) string { return "" }, Commands: program{start: openIdle}.commands}
	root := app.RootCommand()
	var walk func(c *cobra.Command, name string)
	walk = func(c *cobra.Command, name string) {
		addFlag := func(f *pflag.Flag) {
			if !f.Hidden && (c == root || f != root.PersistentFlags().Lookup(f.Name)) {
				add("flag", name, "--"+f.Name)
			}
		}
		c.LocalFlags().VisitAll(addFlag)
		c.InheritedFlags().VisitAll(addFlag)
		for _, sub := range c.Commands() {
			for _, word := range append([]string{sub.Name()}, sub.Aliases...) {
				add("command", name, word)
				walk(sub, name+" "+word)
			}
		}
	}
	walk(root, "")
	for _, s := range new(settings.Config).Settings() {
		add("setting", s.Name)
	}
	for _, route := range api.Routes() {
		add("route", route.Method, route.Path)
	}

	// TestAPIIsAsNoted keeps this file up to date. It has lines such as "method (*client.Client) Sign(...)".
	declaration := regexp.MustCompile(`(?m)^\w+ \(?\*?(\w+\.[\w.]+)(?:\[[^]]*\])?(?:\) (\w+))?`)
	api := readText(t, "../../testdata/api.txt")
	for _, match := range declaration.FindAllStringSubmatch(api, -1) {
		add("go", strings.TrimSuffix(match[1]+"."+match[2], "."))
	}
	for _, embedded := range regexp.MustCompile(`(?m)^embedded (\w+\.\w+)\.\w+ (\w+\.\w+)$`).FindAllStringSubmatch(api, -1) {
		field := regexp.MustCompile(`\nfield ` + regexp.QuoteMeta(embedded[2]) + `\.(\w+)`)
		for _, promoted := range field.FindAllStringSubmatch(api, -1) {
			add("go", embedded[1]+"."+promoted[1])
		}
	}
	for _, pattern := range []string{"*/*.go", "*/*/*.go", "*/*/*/*.go"} {
		files, _ := filepath.Glob("../../" + pattern) // the patterns are valid
		for _, file := range files {
			add("package", strings.TrimPrefix(filepath.Dir(file), "../../"))
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

func readText(t *testing.T, path string) string {
	t.Helper()
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(content)
}
