package cli

import (
	"os"
	"testing"

	"github.com/spf13/cobra"
)

func TestOutputCannotReplaceEscrowInputs(t *testing.T) {
	t.Chdir(t.TempDir())
	app := &App{Key: "alice.pem"}
	app.Getenv = func(string) string { return "" }
	for output, protected := range map[string]bool{
		"alice.key": true, "other.key": true, "alice.escrow": true, "old.plan": false,
	} {
		if err := os.WriteFile(output, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		c := &cobra.Command{}
		for _, name := range []string{"identity", "escrow", "plan-out"} {
			c.Flags().String(name, "", "")
		}
		MarkOutputFlags(c, "plan-out")
		args := []string{"--identity=other.key", "--escrow=alice.escrow", "--plan-out", output}
		if err := c.ParseFlags(args); err != nil {
			t.Fatal(err)
		}
		if err := app.checkOutputs(c.Flags()); (err != nil) != protected {
			t.Errorf("--plan-out %s: got %v, want refusal: %t", output, err, protected)
		}
	}
}

func TestOutputCannotReplaceAnEscrowFile(t *testing.T) {
	t.Chdir(t.TempDir())
	app := &App{Getenv: func(string) string { return "" }}
	for output, protected := range map[string]bool{"alice.escrow": true, "old.plan": false} {
		if err := os.WriteFile(output, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		c := &cobra.Command{}
		c.Flags().String("plan-out", "", "")
		MarkOutputFlags(c, "plan-out")
		if err := c.ParseFlags([]string{"--plan-out", output}); err != nil {
			t.Fatal(err)
		}
		if err := app.checkOutputs(c.Flags()); (err != nil) != protected {
			t.Errorf("--plan-out %s: got %v, want refusal: %t", output, err, protected)
		}
	}
}

func TestEscrowFileIsRecognisedUnderAnyName(t *testing.T) {
	const dir = "../../../../node/operator/escrowfile/testdata"
	if !isEscrowFile(dir + "/alice.txt") {
		t.Error("the text form of an escrow file is not protected")
	}
}
