package devicecmd

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/node/api"
)

// deviceRetire returns the command "nodectl device retire", which records one of three outcomes for a former device:
// wiped, lost or kept. The request has no field for "wiped", which is implied when Lost and Kept are both false.
func deviceRetire(a *cli.App) *cobra.Command {
	var request api.RetireRequest
	var wiped bool
	c := &cobra.Command{
		Use: "retire DEVICE... --reason TEXT", Short: "record that a former device was wiped, lost or kept",
		Args: cobra.MinimumNArgs(1),
		Long: `A device that is replaced, or whose node is removed, still has the DKEK, and
cluster status warns of it. This command records what became of it, and does
nothing to the device. DEVICE is its serial, or the name of the node that had it.
Several devices are recorded one after another, up to the first failure.

--wiped says that it was wiped or destroyed, with all copies of a software device's
file, and ends the warning. --lost says that somebody else may have it. That cannot be
undone, and the status shows it as a weakness until the DKEK and the keys are
replaced: see docs/repair/stolen.md. --kept records that you keep it unwiped, such as
a card with keys that the cluster does not have. That ends the advice to wipe it, but
the status still reports its DKEK until a rekey. --wiped or --lost can follow later.
All three are audited with the reason.

With --kcv, --lost also records a device that the cluster does not list: one of a
former cluster with the same DKEK, or one that was wrongly retired as wiped. DEVICE
is then its serial.`,
		Example: `  nodectl device retire node-2 --wiped --reason "shredded, ticket 4711"
  nodectl device retire DENK0100000 --lost --reason "stolen from the rack"`,
		RunE: func(c *cobra.Command, args []string) error {
			if request.Kept && (wiped || request.Lost) {
				return cli.UsageErrorf("--kept cannot be combined with --wiped or --lost")
			}
			hasOneOutcome := request.Kept || wiped != request.Lost
			if !hasOneOutcome || request.Reason == "" {
				return cli.UsageErrorf("device retire wants either --wiped or --lost or --kept, and --reason TEXT")
			}
			if _, err := dkek.ParseKCV(request.KCV); request.KCV != "" && (err != nil || !request.Lost) {
				return cli.UsageErrorf("--kcv goes with --lost, and wants 16 hexadecimal digits, " +
					"as nodectl dkek status shows them")
			}
			if request.KCV != "" && len(args) > 1 { // a stray word would be recorded as a lost device, permanently
				return cli.UsageErrorf("--kcv requires exactly one device")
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
	c.Flags().BoolVar(&wiped, "wiped", false, "it was wiped or destroyed")
	c.Flags().BoolVar(&request.Lost, "lost", false, "it was stolen, or nobody knows where it is")
	c.Flags().BoolVar(&request.Kept, "kept", false, "you keep it without wiping it")
	c.Flags().StringVar(&request.Reason, "reason", "", "`TEXT` for the audit record")
	c.Flags().StringVar(&request.KCV, "kcv", "",
		"for a lost device that is not listed, the check `VALUE` of the newest DKEK that it may have")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
	return c
}
