package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"filippo.io/age/plugin"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dev/testtier"
	keyage "github.com/keycustodian/keycustodian/node/agent/age"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// withAge runs Debian's age with a file of these identities, and returns its output and its messages.
func withAge(t *testing.T, mode, input string, identities ...string) (out, messages string) {
	t.Helper()
	file := filepath.Join(t.TempDir(), "identities")
	if err := os.WriteFile(file, []byte(strings.Join(identities, "\n")), 0o600); err != nil {
		t.Fatal(err)
	}
	var said strings.Builder
	c := exec.CommandContext(t.Context(), "/usr/bin/age", mode, "-i", file)
	c.Stdin, c.Stderr = strings.NewReader(input), &said
	written, _ := c.Output()
	return string(written), said.String()
}

// age shows why an identity cannot be used, and opens the file with the next one.
func TestAgeGoesOn(t *testing.T) {
	testtier.Files(t, "/usr/bin/age")
	cluster := nodetest.Start(t, 1)
	folder := setUpIn(t, cluster)
	spare, err := testage.GenerateIdentity()
	if err != nil {
		t.Fatal(err)
	}
	longest := strings.Repeat("n", 128)
	spec := api.KeyCreateRequest{Name: longest, Type: "ecdsa-p256", Usage: []api.Verb{api.VerbDerive}}
	if _, err := cluster.Client().CreateKey(t.Context(), spec); err != nil {
		t.Fatal(err)
	}
	own := keyage.FormatIdentity(longest)
	sealed, _ := withAge(t, "-e", "a secret", own, spare.String())
	opens := func(reason string, identities ...string) {
		t.Helper()
		if plain, said := withAge(t, "-d", sealed, identities...); plain != "a secret" || !strings.Contains(said, reason) {
			t.Errorf("%q, and age says %q, want %q", plain, said, reason)
		}
	}
	opens("", keyage.FormatIdentity("files/backup"), own)
	opens("other/files is skipped", keyage.FormatIdentity("other/files"), own)
	opens("another version of the plugin", plugin.EncodeIdentity(keyage.PluginName, []byte{2}), own)
	for variable, file := range map[string]string{"NODECTL_CLUSTER": "cluster.json", "NODECTL_KEY": "key.pem"} {
		t.Setenv(variable, filepath.Join(folder, "none"))
		opens("set "+variable+" to", own, spare.String())
		t.Setenv(variable, filepath.Join(folder, file))
		opens("", own)
	}
	cluster.Members[0].Crash()
	opens("no node responded", own, spare.String())
}

// The message names the ceremony, and after its approval the same command opens the file.
func TestAgeAfterAnApproval(t *testing.T) {
	testtier.Files(t, "/usr/bin/age")
	cluster := nodetest.Start(t, 1)
	setUpIn(t, cluster)
	own := keyage.FormatIdentity("files/backup")
	sealed, _ := withAge(t, "-e", "a secret", own)
	_, err := cluster.Leader().Client().KeyRuleSet(t.Context(), api.KeyRuleRequest{Key: "files/backup", Approvals: 1})
	if err != nil {
		t.Fatal(err)
	}
	rule := cluster.Leader().Ceremonies()[0]
	cluster.Approve(rule.ID, 1)
	cluster.Done(rule.ID)
	plain, said := withAge(t, "-d", sealed, own)
	named := regexp.MustCompile(`nodectl approve (\w+), then run age again`).FindStringSubmatch(said)
	if plain != "" || named == nil {
		t.Fatalf("%q, and age says %q", plain, said)
	}
	for c := range cluster.Leader().View().Ceremonies() {
		if strings.HasPrefix(c.ID.String(), named[1]) {
			cluster.Approve(c.ID, 1)
		}
	}
	if plain, said := withAge(t, "-d", sealed, own); plain != "a secret" {
		t.Errorf("after the approval: %q, and age says %q", plain, said)
	}
}
