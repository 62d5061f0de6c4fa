package devicecmd

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// deviceRetire returns the command "nodectl device retire", which records one of three outcomes for a former device:
// wiped, lost or kept. The request has no field for "wiped", which is implied when Lost and Kept are both false.
func deviceRetire(a *cli.App) *cobra.Command {
	var request api.RetireRequest
	var wiped bool
	c := &cobra.Command{
		Use: "retire DEVICE... --reason TEXT", Short: "record that a former device was wiped, lost or kept",
		Args: cobra.MinimumNArgs(1),
		Long: `Records what became of a device that was replaced, or whose node was removed. Such a
device still contains the DKEK, so cluster status warns about it. The command does not
change the device. DEVICE is its serial number, or the name of the node that had it.
Several devices are recorded in order, and the command stops at the first failure.

--wiped records that the device was wiped or destroyed, including all copies of a
software device's file. This clears the warning.

--lost records that somebody else may have the device. This cannot be undone, and the
status reports a weakness until the DKEK and the keys are replaced. See
docs/repair/stolen.md.

--kept records that you are keeping the device unwiped, such as a card with keys that
the cluster does not have. The status no longer advises you to wipe it, but reports
its DKEK until a rekey. You can still record it as wiped or lost later.

The audit log records the outcome and the reason.

Use --lost with --kcv for a device that the cluster does not list, such as a device of
a previous cluster with the same DKEK, or one that was wrongly retired as wiped.
DEVICE must then be its serial number.`,
		Example: `  nodectl device retire node-2 --wiped --reason "shredded, ticket 4711"
  nodectl device retire DENK0100000 --lost --reason "stolen from the rack"`,
		RunE: func(c *cobra.Command, args []string) error {
			if request.Kept && (wiped || request.Lost) {
				return usage.Errorf("--kept cannot be combined with --wiped or --lost")
			}
			hasOneOutcome := request.Kept || wiped != request.Lost
			if !hasOneOutcome || request.Reason == "" {
				return usage.Errorf("device retire requires --reason TEXT and one of --wiped, --lost or --kept")
			}
			if _, err := dkek.ParseKCV(request.KCV); request.KCV != "" && (err != nil || !request.Lost) {
				return usage.Errorf("--kcv requires --lost, and must be 16 hexadecimal digits, " +
					"as shown by nodectl dkek status")
			}
			if request.KCV != "" && len(args) > 1 { // a stray word would be recorded as a lost device, permanently
				return usage.Errorf("--kcv requires exactly one device")
			}

			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				var lastAck api.Ack
				for _, device := range args {
					request.Serial = device
					d, ack, err := s.Operator().RetireDevice(ctx, request)
					if err != nil {
						return err
					}
					a.Infof("%s", describe.DeviceRetirement(d, request))
					lastAck = ack
				}
				return a.PrintResult(lastAck, func(io.Writer) {}) // only JSON output includes the acknowledgement
			})
		},
	}
	c.Flags().BoolVar(&wiped, "wiped", false, "record that the device was wiped or destroyed")
	c.Flags().BoolVar(&request.Lost, "lost", false, "record that the device was stolen or is missing")
	c.Flags().BoolVar(&request.Kept, "kept", false, "record that you are keeping the device without wiping it")
	c.Flags().StringVar(&request.Reason, "reason", "", "`TEXT` for the audit record")
	c.Flags().StringVar(&request.KCV, "kcv", "",
		"for an unlisted lost device, the key check `VALUE` of the newest DKEK that it may contain")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not prompt for confirmation")
	return c
}
