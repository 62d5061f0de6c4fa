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
			parts := strings.Split(replacement, " --")
			c, unknown, err := root.Find(strings.Fields(parts[0]))
			isUnknown := func(flag string) bool { return c.Flags().Lookup(flag) == nil }
			if err != nil || len(unknown) > 0 || slices.ContainsFunc(parts[1:], isUnknown) {
				t.Errorf("%s is replaced by %s, which does not exist", name, replacement)
			}
		}
	}
}

func TestRemovedCommandsNameTheirReplacements(t *testing.T) {
	for name, replacements := range cli.RemovedCommands {
		lines := []string{
			name, name + " --name old --yes", "--key alice.pem -o json " + name,
			strings.Replace(name, " ", " --cluster=cluster.json -owide ", 1),
		}
		if name != "cluster token" { // the group remains
			lines = append(lines, name+" --help", "help "+name, name+" 5d1c09be --out old.file -h")
		}
		for _, line := range lines {
			code, output := runWithoutCluster(t, line)
			want := " was removed: use nodectl " + strings.Join(replacements, " or nodectl ")
			if code != 2 || !strings.Contains(output, "nodectl "+name+" ") || !strings.Contains(output, want) {
				t.Errorf("nodectl %s: exit code %d\n%s", line, code, output)
			}
			if isJSON := strings.HasPrefix(output, "{"); isJSON != strings.Contains(line, "-o json") {
				t.Errorf("nodectl %s: wrong format: %s", line, output)
			}
		}
	}
}

func TestTheRestoreOnAStoppedNodeNamesItsReplacement(t *testing.T) {
	for line, want := range map[string]string{
		"old.backup --config config.yaml --plan plan.json": "was removed: use nodectl cluster restore --from FILE",
		"old.backup --plan plan.json --signature a.sig":    "was removed: use nodectl cluster restore --from FILE",
		"old.backup": "pass backups with --from",
	} {
		if code, output := runWithoutCluster(t, "cluster restore "+line); code != 2 || !strings.Contains(output, want) {
			t.Errorf("nodectl cluster restore %s: exit code %d\n%s", line, code, output)
		}
	}
}

func TestOtherCommandsAreNotReportedAsRemoved(t *testing.T) {
	for _, line := range []string{
		"", "cluster", "cluster token --help", "cluster token list", "cluster token lsit", "approve plan",
		"--cluster plan key list", "device enter pin --help",
	} {
		if _, output := runWithoutCluster(t, line); strings.Contains(output, "was removed") {
			t.Errorf("nodectl %s: %s", line, output)
		}
	}
}

func runWithoutCluster(t *testing.T, line string) (code int, output string) {
	var both strings.Builder
	streams := cli.Streams{In: strings.NewReader(""), Out: &both, Err: &both}
	code = run(t.Context(), append([]string{}, strings.Fields(line)...), streams, func(string) string { return "" }, openIdle)
	return code, both.String()
}

func TestTheFlagsOfARebuildNameTheirReplacement(t *testing.T) {
	for _, flag := range []string{"--from backups", "--without-key db", "--accept-unsigned", "--send-share"} {
		code, output := runWithoutCluster(t, "cluster setup CODE "+flag)
		if code != 2 || !strings.Contains(output, "was removed: use nodectl cluster restore") {
			t.Errorf("nodectl cluster setup %s: exit code %d\n%s", flag, code, output)
		}
	}
}
