package cli

import (
	"errors"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// Asks adds the flags of a verb that the rule of its key may demand approvals for.
func (a *App) Asks(c *cobra.Command) *cobra.Command {
	f := c.Flags()
	f.StringVar(&a.Approval.Reason, "reason", "", "`TEXT` for the approvers, if the key needs approvals")
	f.BoolVar(&a.Approval.Wait, "wait", false, "wait for the approvals that the key needs, with progress")
	SecondsVar(f, &a.Approval.Expires, "expires", 0, "the approvals can be given and used for `DURATION`, 24h at most; else 1h")
	run := c.RunE
	c.RunE = func(c *cobra.Command, args []string) error {
		if d := a.Approval.Expires; d != 0 && (d < time.Minute || d > fsm.MaxCeremonyTime) {
			return Usage("--expires is between 1m and %v", fsm.MaxCeremonyTime)
		}
		if len(a.Approval.Reason) > fsm.MaxReason || !utf8.ValidString(a.Approval.Reason) {
			return Usage("--reason is UTF-8 of up to %d bytes", fsm.MaxReason)
		}
		a.Approval.Progress = a.SayPending
		err := run(c, args)
		if said := (*api.Error)(nil); errors.As(err, &said) && said.Pending != nil {
			return Hint("approvers run nodectl ceremony approve "+said.Pending.Ceremony+"; then repeat this command, or add --wait to it", err)
		}
		return err
	}
	return c
}

// SayPending says what a command waits for.
func (a *App) SayPending(p api.Pending) {
	a.Say("waiting for approvals, %d of %d, for %v at most: nodectl ceremony approve %s",
		p.Approvals, p.Needed, time.Duration(p.SecondsLeft)*time.Second, p.Ceremony)
}
