package keycmd

import (
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

func keySchedule(a *cli.App) *cobra.Command {
	var interval time.Duration
	c := &cobra.Command{
		Use: "schedule NAME --rotate-every DURATION", Short: "rotate a key on a schedule", Args: cobra.ExactArgs(1),
		Long: `Rotates a key automatically whenever its newest version is DURATION old. DURATION
must be at least an hour, or 0 to remove the schedule. If the newest version is
already that old, the key is rotated at once. A key whose newest version is disabled
or deleted is not rotated. One node performs the rotations for the whole cluster.

If the key has an approval rule, a new schedule needs approval, but its rotations do not.`,
		Example: "  nodectl key schedule db/backup --rotate-every 90d\n  nodectl key schedule db/backup --rotate-every 0",
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if err := CheckKeyName(args[0]); err != nil {
				return err
			}
			seconds, err := rotationSeconds(interval)
			if err != nil {
				return err
			}
			var key api.Key
			if err := a.Call(ctx, api.KeySchedule,
				api.KeyScheduleRequest{Key: args[0], RotateEverySeconds: seconds}, &key); err != nil {
				return err
			}
			if seconds != 0 &&
				slices.ContainsFunc(key.Versions, func(v api.KeyVersion) bool { return v.Certificate != nil }) {
				a.Infof("note: %s has a certificate, and its new versions will have none", key.Name)
				a.Infof("warning: after each rotation, programs that select %s by name need a new certificate; "+
					"store it with nodectl key certificate set", key.Name)
			}
			warnIfCertificateMissing(a, key)
			return showKey(a, key)
		},
	}
	addRotateEveryFlag(c, &interval)
	c.MarkFlagRequired("rotate-every")
	return c
}

func addRotateEveryFlag(c *cobra.Command, interval *time.Duration) {
	cli.SecondsVar(c.Flags(), interval, "rotate-every", 0,
		"add a version whenever the newest is `DURATION` old, such as 90d")
}

// rotationSeconds validates the value of --rotate-every and converts it to seconds.
func rotationSeconds(interval time.Duration) (int64, error) {
	if err := fsm.ValidateRotationInterval(interval.Milliseconds()); err != nil {
		return 0, usage.Errorf("--rotate-every: %s", err.Message)
	}
	return int64(interval / time.Second), nil
}

// formatSchedule describes a key's rotation schedule. It returns "" if no rotation is scheduled.
func formatSchedule(key api.Key) string {
	if key.RotateAt == nil {
		return ""
	}
	return fmt.Sprintf("every %s, next at %s", words.Duration(time.Duration(key.RotateEverySeconds)*time.Second),
		words.Time(*key.RotateAt))
}
