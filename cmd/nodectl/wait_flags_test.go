package main

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
)

// withoutWait lists the commands that never wait for approvals. Any other command must have --wait, so
// whoever adds one has to decide whether it can need approvals.
var withoutWait = []string{
	// Their approvals are files that are signed offline.
	// It gives approvals.
	"approve",
	// They need none.
	"audit", "audit verify", "ceremony deny", "ceremony list", "ceremony show", "ceremony watch", "client list",
	"client new", "client remove", "cluster accept", "cluster backup", "cluster backup extract",
	"cluster backup fetch", "cluster backup inspect", "cluster diagnose",
	"cluster members", "cluster reconnect", "cluster refresh", "cluster rotate-key",
	"cluster reset-time", "cluster token list", "cluster token remove", "cluster upgrade", "completion", "completion bash",
	"completion fish", "completion powershell", "completion zsh", "console", "conventions", "demo", "dev",
	"device doctor", "device emulate", "device enroll", "device enter pin",
	"device enter so-pin", "device info", "device init", "device list", "device mechanisms", "device objects",
	"device pin change", "device pin unblock", "device quarantine", "device reseal", "device retire", "device speed",
	"dkek check", "dkek status", "export", "help", "key attest", "key certificate remove", "key certificate set",
	"key certificate list", "key certificate show", "key destroy-except", "key disable", "key encrypt",
	"key labels", "key list", "key public", "key rule list", "key rule show",
	"key show", "key undelete", "key verify", "manual", "node commands", "node hold",
	"node prepare", "node profile", "node setup",
	"operator accept", "operator list", "operator made", "person new", "random",
	"run", "seal check", "seal copy", "seal enter", "seal new", "version",
}

func TestEveryCommandThatCanNeedApprovalsHasWait(t *testing.T) {
	unused := slices.Clone(withoutWait)
	eachCommand(func(c *cobra.Command) {
		name := strings.TrimPrefix(c.CommandPath(), "nodectl ")
		if !c.HasParent() || strings.HasSuffix(c.Use, " VERB") {
			return
		}
		hasWait := c.Flags().Lookup("wait") != nil
		switch listed := slices.Contains(withoutWait, name); {
		case !listed && !hasWait:
			t.Errorf("%s has no --wait: add the flag if the command can need approvals, or else list it in withoutWait", name)
		case listed && !hasWait:
			unused = slices.DeleteFunc(unused, func(entry string) bool { return entry == name })
		}
	})
	if len(unused) > 0 {
		t.Errorf("remove %q from withoutWait: there are no such commands without --wait", unused)
	}
}

func TestPlansCannotBeToldNotToWait(t *testing.T) {
	eachCommand(func(c *cobra.Command) {
		if c.Flags().Lookup("plan-out") == nil {
			return
		}
		for _, flag := range []string{"--wait", "--wait=false"} {
			wantRefusal := flag == "--wait=false"
			// Without a flag that requires a plan, operator remove opens a single ceremony.
			if err := c.ParseFlags([]string{"--plan-out=plan", flag}); err != nil {
				t.Fatalf("%s: %v", c.CommandPath(), err)
			}
			if err := c.PreRunE(c, nil); errors.As(err, new(*usage.Error)) != wantRefusal {
				t.Errorf("%s %s: %v", c.CommandPath(), flag, err)
			}
		}
	})
}

func TestCommandsWithApprovalsTakeBothWaitFlags(t *testing.T) {
	eachCommand(func(c *cobra.Command) {
		has := func(name string) bool { return c.Flags().Lookup(name) != nil }
		asks := has("wait") || has("no-wait") || has("reason") && has("approve-within")
		asks = asks && !has("plan-out")                           // a plan advances only while its command runs
		if !asks || c.CommandPath() == "nodectl cluster status" { // that waits for a quorum
			return
		}
		if err := c.ParseFlags([]string{"--wait", "--no-wait"}); err != nil {
			t.Errorf("%s: %v", c.CommandPath(), err)
		} else if c.PreRunE == nil || !errors.As(c.PreRunE(c, nil), new(*usage.Error)) {
			t.Errorf("%s takes both flags together", c.CommandPath())
		}
	})
}
