package devicecmd

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/hints"
	"github.com/keycustodian/keycustodian/node/api"
)

func deviceRetire(a *cli.App) *cobra.Command {
	var request api.RetireRequest
	var wiped bool
	c := &cobra.Command{
		Use: "retire DEVICE --reason TEXT", Short: "say what became of a device that left with the DKEK", Args: cobra.ExactArgs(1),
		Long: `A device that is replaced, or whose node is removed, still has the DKEK, and
cluster status warns of it. This command records what became of it, and does
nothing to the device. DEVICE is its serial, or the name of the node that had it.

--wiped says that it was wiped or destroyed, with all copies of a software device's
file, and ends the warning. --lost says that somebody else may have it. That cannot
be taken back, and the status shows it as a weakness until the DKEK and the keys are
replaced: see docs/stolen.md. Both are audited with the reason.

With --kcv, --lost also records a device that the cluster does not list: one of a
former cluster with the same DKEK, or one that was wrongly retired as wiped. DEVICE
is then its serial.`,
		Example: `  nodectl device retire node-2 --wiped --reason "shredded, ticket 4711"
  nodectl device retire DENK0100000 --lost --reason "stolen from the rack"`,
		RunE: func(c *cobra.Command, args []string) error {
			if wiped == request.Lost || request.Reason == "" {
				return cli.Usage("device retire wants either --wiped or --lost, and --reason TEXT")
			}
			if _, err := dkek.ParseKCV(request.KCV); request.KCV != "" && (err != nil || wiped) {
				return cli.Usage("--kcv goes with --lost, and wants 16 hexadecimal digits, as nodectl dkek status shows them")
			}
			return a.InSession(c, func(ctx context.Context, s *cli.Session) error {
				d, err := deviceToRetire(ctx, s, args[0], request.KCV)
				if err != nil {
					return err
				}
				what := "device " + formerName(d) + " is recorded as wiped or destroyed"
				if request.Lost {
					what = "device " + formerName(d) + " is recorded as lost with the DKEK, for ever"
				}
				if err := a.Confirm(ctx, what); err != nil {
					return err
				}
				request.Serial, request.Index = d.Serial, d.Index
				var ack api.Ack
				if err := s.Call(ctx, api.DeviceRetire, request, &ack); err != nil {
					return err
				}
				return a.Done(ack, "%s", what)
			})
		},
	}
	c.Flags().BoolVar(&wiped, "wiped", false, "it was wiped or destroyed")
	c.Flags().BoolVar(&request.Lost, "lost", false, "it was stolen, or nobody knows where it is")
	c.Flags().StringVar(&request.Reason, "reason", "", "`TEXT` for the audit record")
	c.Flags().StringVar(&request.KCV, "kcv", "", "for a lost device that is not listed, the check `VALUE` of the newest DKEK that it may have")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
	return c
}

func formerName(d api.FormerDevice) string {
	if d.Serial == "" {
		return hints.Unlisted
	}
	return d.Serial
}

// unretired returns the devices that left with the DKEK, and wait for an operator's word.
func unretired(ctx context.Context, s *cli.Session) ([]api.FormerDevice, error) {
	var status api.DKEK
	err := s.Call(ctx, api.DKEKStatus, nil, &status)
	return slices.DeleteFunc(status.FormerDevices, func(d api.FormerDevice) bool { return d.Open == 0 }), err
}

// deviceToRetire returns the entry of a device. With a check value the device needs none.
func deviceToRetire(ctx context.Context, s *cli.Session, name, kcv string) (api.FormerDevice, error) {
	if kcv == "" {
		return formerDevice(ctx, s, name)
	}
	var status api.DKEK
	if err := s.Call(ctx, api.DKEKStatus, nil, &status); err != nil {
		return api.FormerDevice{}, err
	}
	// The cluster would take a mistyped value for a DKEK that was replaced long ago, and not warn of the device.
	if !strings.EqualFold(kcv, status.KCV) && (status.Rekey == nil || !strings.EqualFold(kcv, status.Rekey.FormerKCV)) {
		return api.FormerDevice{}, cli.Hint("nodectl dkek status shows both; for a still older DKEK give the former one, and if in doubt the one in force",
			fmt.Errorf("%s is the check value of neither the DKEK in force nor the former one", kcv))
	}
	if name == hints.Unlisted {
		return api.FormerDevice{}, nil
	}
	return api.FormerDevice{Serial: name}, nil
}

// formerDevice finds a device by its serial or its node's name. A member chooses the serials that it
// reports, so a name that fits two entries selects neither.
func formerDevice(ctx context.Context, s *cli.Session, name string) (api.FormerDevice, error) {
	all, err := unretired(ctx, s)
	if err != nil {
		return api.FormerDevice{}, err
	}
	var found api.FormerDevice
	var names []string
	for _, d := range all {
		if numbered := fmt.Sprintf("%s@%d", formerName(d), d.Index); name == formerName(d) || name == numbered || name != "" && name == d.Name {
			found, names = d, append(names, numbered)
		}
	}
	switch len(names) {
	case 0:
		return found, cli.Hint("nodectl cluster status names those that do; remove the node or take its device out first; for another lost device, add --kcv",
			fmt.Errorf("no device %q waits to be retired", name))
	case 1:
		return found, nil
	}
	return found, cli.Hint("name one of "+strings.Join(names, ", "), fmt.Errorf("%q fits %d devices", name, len(names)))
}
