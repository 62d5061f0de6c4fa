package main

import (
	"errors"
	"testing"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

func TestCommandsWithApprovalsTakeBothWaitFlags(t *testing.T) {
	eachCommand(func(c *cobra.Command) {
		has := func(name string) bool { return c.Flags().Lookup(name) != nil }
		asks := has("wait") || has("no-wait") || has("reason") && has("expires")
		asks = asks && !has("plan-out")                           // a plan advances only while its command runs
		if !asks || c.CommandPath() == "nodectl cluster status" { // that waits for a quorum
			return
		}
		if err := c.ParseFlags([]string{"--wait", "--no-wait"}); err != nil {
			t.Errorf("%s: %v", c.CommandPath(), err)
		} else if c.PreRunE == nil || !errors.As(c.PreRunE(c, nil), new(*cli.UsageError)) {
			t.Errorf("%s takes both flags together", c.CommandPath())
		}
	})
}
