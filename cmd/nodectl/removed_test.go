package main

import (
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

func TestReplacementsOfRemovedCommandsExist(t *testing.T) {
	root := (&cli.App{Getenv: func(string) string { return "" }, Commands: program{start: openIdle}.commands}).RootCommand()
	for name, replacements := range cli.RemovedCommands {
		for _, replacement := range replacements {
			path, flag, hasFlag := strings.Cut(replacement, " --")
			c, unknown, err := root.Find(strings.Fields(path))
			if err != nil || len(unknown) > 0 || (hasFlag && c.Flags().Lookup(flag) == nil) {
				t.Errorf("%s is replaced by %s, which does not exist", name, replacement)
			}
		}
	}
}

var notYetRemoved = []string{
	"cluster init", "cluster join", "cluster leave", "cluster token", "dkek create", "dkek rekey", "dkek reshare",
}

func TestRemovedCommandsNameTheirReplacements(t *testing.T) {
	for name, replacements := range cli.RemovedCommands {
		if slices.Contains(notYetRemoved, name) {
			continue
		}
		for _, line := range []string{
			name, name + " --help", "help " + name, name + " 5d1c09be --out old.file --yes",
			"--key alice.pem -o json " + name, strings.Replace(name, " ", " --cluster=cluster.json ", 1) + " -h",
		} {
			var stdout, stderr strings.Builder
			streams := cli.Streams{In: strings.NewReader(""), Out: &stdout, Err: &stderr}
			code := run(t.Context(), strings.Fields(line), streams, func(string) string { return "" }, openIdle)
			want := "nodectl " + name + " was removed: use nodectl " + strings.Join(replacements, " or nodectl ")
			if code != 2 || stdout.Len() > 0 || !strings.Contains(stderr.String(), want) {
				t.Errorf("nodectl %s: exit code %d\n%s%s", line, code, &stdout, &stderr)
			}
			if isJSON := strings.HasPrefix(stderr.String(), "{"); isJSON != strings.Contains(line, "-o json") {
				t.Errorf("nodectl %s: wrong format: %s", line, &stderr)
			}
		}
	}
}
