package devicecmd

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

func deviceInfo(a *cli.App) *cobra.Command {
	var query api.DeviceQuery
	var local *Local
	c := &cobra.Command{
		Use: "info", Short: "show the current state of a node's device or a local device", Args: cobra.NoArgs,
		Long: `Queries a node for the current state of its device.

With --device or --config, it opens a device on this machine instead, and shows what
is available without a PIN. The device must not be in use by a node. With --pin-source,
it also shows the DKEK's key check value (KCV). For a PKCS#11 token, it reports whether
a cluster member can use the token; some tokens require the PIN for this test.`,
		Example: `  nodectl device info --node node-2
  nodectl device info --device smartcard-hsm:serial=DENK0100000`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if local.IsSpecified() {
				return printLocalInfo(ctx, a, local)
			}
			var d api.DeviceDetails
			if err := a.Call(ctx, api.DeviceInfo, query, &d); err != nil {
				return err
			}
			return a.PrintResult(d, func(w io.Writer) { printDetails(w, d) })
		},
	}
	local = addLocalFlags(a, c).WithPINFlags(c)
	c.Flags().Lookup("pin-source").Usage = "with --device or --config, log in with the device's PIN, " +
		cli.SourceHelp + "; by default no login is attempted"
	c.Flags().StringVar(&query.Node, "node", "", "`NODE` whose device to show; by default the node that responds")
	return c
}

// printDetails prints a node's report on its device.
func printDetails(w io.Writer, d api.DeviceDetails) {
	cli.Row(w, "node", d.Name)
	cli.Row(w, "device", d.Kind+" "+d.Serial)
	cli.Row(w, "model", d.Model+" "+d.Firmware)
	state := d.State
	// A node reports a device that it cannot open as "gone", even if the device is only in use by another process.
	if state == "gone" && d.Cause == api.CauseDeviceInUse {
		state = "in use"
	}
	cli.Row(w, "state", cli.FormatNodeState(state, d.Why))
	cli.Row(w, "logged in", cli.YesNo(d.LoggedIn))
	cli.Row(w, "KCV", d.KCV)
	cli.Row(w, "DKEK", dkekExposure(d.Device))

	free := fmt.Sprintf("%d free", d.FreeSlots)
	if d.FreeSlots < 0 {
		free = "it cannot tell how many are free"
	}
	cli.Row(w, "keys", fmt.Sprintf("%s, in %s, %s", FormatKeyCount(d.Device), words.Count(d.Slots, "slot"), free))
	if progress := d.Restored; progress != nil { // the node's progress in loading the cluster's keys into the device
		cli.Row(w, "restored",
			fmt.Sprintf("%d proven since the start, %d failed so far", progress.Done, progress.Failed))
		if progress.Unable > 0 {
			cli.Row(w, "unsupported", "it cannot hold "+words.Count(progress.Unable, "key")+
				" because of the type or the kind of wrapping: other nodes' devices are used instead")
		}
		if progress.Full {
			cli.Row(w, "full", "to load another key when it is used, the node removes the one that is used least")
		}
	}

	cli.Row(w, "tries left",
		fmt.Sprintf("PIN %s, SO-PIN %s", formatCount(d.UserTries), formatCount(d.SOTries)))
	cli.Row(w, "types", strings.Join(d.Types, " "))
	wrapFormats := strings.Join(d.BlobKinds, ", ")
	if wrapFormats == "" {
		wrapFormats = "none: " + hsm.ErrWrapsNothing.Error() + devicekind.CardAdvice(d.Model)
	}
	cli.Row(w, "wrap formats", wrapFormats)
	if d.Weakness != "" {
		cli.Row(w, "weakness", describe.Weakness(d.Weakness))
	}
	for _, o := range d.Aside {
		cli.Row(w, "quarantined",
			fmt.Sprintf("slot %d %s %q: %s", o.Slot, o.Type, o.Label, o.Why))
	}
	if d.UnknownObjects > 0 {
		cli.Row(w, "objects", cli.UnknownObjectsMessage(d.UnknownObjects))
	}
}

// printLocalInfo opens a device on this machine and prints its details. If a PIN source was specified and the device
// is ready, they include the key check value (KCV) of its DKEK.
func printLocalInfo(ctx context.Context, a *cli.App, local *Local) error {
	token, err := local.Open(ctx)
	if err != nil {
		return err
	}
	defer token.Close()
	if local.PIN != "" { // some devices show more after a login
		if err := local.Login(ctx, token); err != nil {
			return err
		}
	}

	info, err := Inspect(ctx, token)
	if err != nil {
		return local.WithHint(err)
	}
	if local.PIN != "" && info.State == string(hsm.Ready) {
		status, err := token.DKEK(ctx)
		if err != nil {
			return local.WithHint(err)
		}
		info.KCV = dkek.KCV(status.KCV).String()
	}
	return a.PrintResult(info, func(w io.Writer) { info.PrintRows(w) })
}
