package dkekcmd

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

func TestImportWarnsOfIgnoredFlags(t *testing.T) {
	t.Chdir(t.TempDir())
	// Each command fails before it connects to a node.
	for args, flag := range map[string]string{
		"missing.pbe":                                        "",
		"missing.pbe --kcv 1AA7FB4A1C9B1F44":                 "--kcv",
		"--escrow missing.escrow --threshold 2":              "--threshold",
		"--at node-a --kcv invalid":                          "",
		"--at node-a --kcv invalid --password-source prompt": "--password-source",
	} {
		var log strings.Builder
		c := dkekImport(&cli.App{Streams: cli.Streams{Err: &log}, Getenv: func(string) string { return "" }})
		c.SilenceErrors, c.SilenceUsage = true, true
		c.SetArgs(strings.Fields(args))
		if err := c.Execute(); err == nil {
			t.Fatalf("%s succeeded", args)
		}
		if warned := strings.Contains(log.String(), "warning: "+flag); warned != (flag != "") {
			t.Errorf("%s printed %q", args, &log)
		}
	}
}
