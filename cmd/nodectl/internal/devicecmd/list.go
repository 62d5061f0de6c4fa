package devicecmd

import (
	"fmt"
	"io"
	"slices"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

func deviceList(a *cli.App, machine HostEnv) *cobra.Command {
	var local bool
	var module string
	c := &cobra.Command{
		Use: "list", Short: "list the nodes' devices and their last reported state", Args: cobra.NoArgs,
		Long: `Lists each node's device. The columns include:

  STATE      "no answer" if the node does not respond; KEYS is then its last report
  KEYS       how many of the cluster's key versions the device holds
  FAILED     key versions that failed to load or verify; the node retries them
  USES/S     key operations per second
  WAITING    operations queued for the device
  RUNNING    operations in progress
  PARALLEL   how many operations can run at once
  CAPACITY   how many operations per second are possible, for the recent workload
  DKEK       where the complete DKEK has been in memory

The host of a software device always has the DKEK in memory. Other hosts have had it
only if they reconstructed it from shares (see docs/design/threats.md).

With --local, it lists this machine's card readers and cards instead, without
disturbing cards that are in use. Use a SmartCard-HSM's serial in its smartcard-hsm:
URI. With --local and --module, it lists a PKCS#11 module's tokens and their URIs.
MEMBER is "no" for a token that a cluster member cannot use; test the other tokens
with nodectl device info.`,
		Example: "  nodectl device list\n  nodectl device list --local --module /usr/lib/softhsm/libsofthsm2.so",
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			switch {
			case local && module != "":
				return printTokens(ctx, a, machine, module)
			case local:
				return printReaders(ctx, a, machine)
			case module != "":
				return usage.Errorf("--module requires --local")
			}
			var list api.Devices
			if err := a.Call(ctx, api.DeviceList, nil, &list); err != nil {
				return err
			}
			return a.PrintResult(list, func(w io.Writer) { PrintDevices(w, list.Devices) })
		},
	}
	c.Flags().BoolVar(&local, "local", false, "list the card readers of this machine")
	c.Flags().StringVar(&module, "module", "", "with --local, list the tokens of the PKCS#11 module at `PATH`")
	return c
}

// PrintDevices prints the table of nodectl device list.
func PrintDevices(w io.Writer, devices []api.Device) {
	// A narrow terminal omits columns. Column.Optional is a rank, and columns with a lower rank are allotted space
	// first. Device.Restored is the node's progress in loading keys into the device, or nil if it was never reported.
	failedRank := 11
	if slices.ContainsFunc(devices, func(d api.Device) bool { return d.Restored != nil && d.Restored.Failed > 0 }) {
		failedRank = 0 // rank 0 makes the column mandatory, so that failures are never hidden
	}
	cli.Header(w, "NODE", cli.Column{Name: "KIND", Optional: 1}, cli.Column{Name: "SERIAL", Optional: 2}, "STATE",
		cli.Column{Name: "KCV", Optional: 3}, "KEYS", cli.Column{Name: "FAILED", Optional: failedRank},
		cli.Column{Name: "SLOTS", Optional: 7}, cli.Column{Name: "DKEK", Optional: 6},
		cli.Column{Name: "USES/S", Optional: 4}, cli.Column{Name: "WAITING", Optional: 5},
		cli.Column{Name: "RUNNING", Optional: 9},
		cli.Column{Name: "PARALLEL", Optional: 10},
		cli.Column{Name: "CAPACITY", Optional: 8}, "WEAKNESS")

	for _, d := range devices {
		failed := ""
		if d.Restored != nil {
			failed = strconv.Itoa(d.Restored.Failed)
		}
		state := d.State
		if d.Silent {
			state = "no answer"
		}
		row := []any{d.Name, d.Kind, d.Serial, state, d.KCV, FormatKeyCount(d), failed, d.Slots, dkekExposure(d)}
		cli.Row(w, append(append(row, loadCells(d.Load)...), describe.Weakness(d.Weakness))...)
	}
}

// loadCells returns the five table cells that describe a device's load. They are empty if l is nil.
func loadCells(l *api.DeviceLoad) []any {
	if l == nil {
		return []any{"", "", "", "", ""}
	}
	capacity := ""
	if l.Capacity > 0 {
		capacity = cli.FormatFloat(l.Capacity)
	}
	return []any{cli.FormatFloat(l.Rate), l.Waiting, l.UnderWay, l.AtOnce, capacity}
}

// FormatKeyCount formats the number of key versions that a device holds and, if known, the number that it should hold.
func FormatKeyCount(d api.Device) string {
	if d.Restored == nil {
		return strconv.Itoa(d.Keys)
	}
	// Unable counts the versions whose type or wrapping format the device does not support. The node's last report may
	// be older than the newest keys, so the device can hold more versions than expected.
	return fmt.Sprintf("%d of %d", d.Keys, max(d.Keys, d.Restored.Total-d.Restored.Unable))
}

// dkekExposure describes where the complete DKEK (device key encryption key) has been in memory.
func dkekExposure(d api.Device) string {
	switch {
	case d.KCV == "" && (d.State == "gone" || d.State == "locked"): // the node cannot reach the device or log in
		return "unknown"
	case d.KCV == "":
		return "none"
	case devicekind.Named(d.Kind).Software:
		return "in software"
	case d.Combines: // the device itself reconstructs the DKEK from the shares
		return "reconstructed by the device"
	}
	return "reconstructed by the host"
}
