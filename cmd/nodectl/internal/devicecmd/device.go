// Package devicecmd is nodectl device.
package devicecmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// Command returns nodectl device.
func Command(a *cli.App, machine *localdevice.Surroundings) *cobra.Command {
	here := localdevice.SurroundingsOf(a, machine)
	return cli.Noun("device", "the nodes' HSMs", deviceList(a, here), deviceInfo(a), deviceSpeed(a), deviceReplace(a), ceremonycmd.Guarded(a, deviceWipe(a)),
		deviceRetire(a), deviceReseal(a), localdevice.DevicePIN(a), deviceEnter(a), deviceAside(a),
		localdevice.DeviceInit(a), deviceMechanisms(a), deviceObjects(a), localdevice.DeviceEnroll(a),
		localdevice.DeviceDoctor(a, here), localdevice.DeviceEmulate(a))
}

func deviceList(a *cli.App, machine localdevice.Surroundings) *cobra.Command {
	var here bool
	var module string
	c := &cobra.Command{
		Use: "list", Short: "list the devices as their nodes last reported", Args: cobra.NoArgs,
		Long: `Lists the devices by their nodes' names. KEYS is how many of all key versions a
device holds. FAILED is how many could not be loaded or proven yet; the node tries
them again. USES/S is how many uses of keys it does a second, WAITING how many wait
for it, RUNNING how many it does now, PARALLEL how many it can do at a time, and
CAPACITY how many a second it can do, of the kinds that it did lately. STATE is
"no answer" if the node does not answer; its keys are then as it last reported.
DKEK says who had the whole DKEK in memory: the host of a software device always
has it, other hosts only where they put it together. docs/threats.md says when.
In a pipe, USES/S, RUNNING and PARALLEL are headed RATE, UNDER-WAY and AT-ONCE.

With --local it lists the card readers of this machine instead, and the cards in
them. The serial of a SmartCard-HSM is the one in its smartcard-hsm: URI. A card
that a node or another program uses is not disturbed. With --module as well, it
lists the tokens of a PKCS#11 module, each with its URI. MEMBER is "no" for a token
that cannot be a member's device; device info tests the others.`,
		Example: "  nodectl device list\n  nodectl device list --local --module /usr/lib/softhsm/libsofthsm2.so",
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			switch {
			case here && module != "":
				return localdevice.TokensList(ctx, a, machine, module)
			case here:
				return localdevice.ReadersList(ctx, a, machine)
			case module != "":
				return cli.Usage("--module is for --local: the tokens of this machine")
			}
			var list api.Devices
			if err := a.Ask(ctx, api.DeviceList, nil, &list); err != nil {
				return err
			}
			return a.Show(list, func(w io.Writer) { ShowDevices(w, list.Devices) })
		},
	}
	c.Flags().BoolVar(&here, "local", false, "list the card readers of this machine")
	c.Flags().StringVar(&module, "module", "", "with --local, the PKCS#11 module at `PATH` and its tokens")
	return c
}

func ShowDevices(w io.Writer, devices []api.Device) {
	failedRank := 11
	if slices.ContainsFunc(devices, func(d api.Device) bool { return d.Restored != nil && d.Restored.Failed > 0 }) {
		failedRank = 0 // a failure is never left out
	}
	cli.Head(w, "NODE", cli.Column{Name: "KIND", Optional: 1}, cli.Column{Name: "SERIAL", Optional: 2}, "STATE",
		cli.Column{Name: "KCV", Optional: 3}, "KEYS", cli.Column{Name: "FAILED", Optional: failedRank},
		cli.Column{Name: "SLOTS", Optional: 7}, cli.Column{Name: "DKEK", Optional: 6},
		cli.Column{Name: "RATE", Plain: "USES/S", Optional: 4}, cli.Column{Name: "WAITING", Optional: 5},
		cli.Column{Name: "UNDER-WAY", Plain: "RUNNING", Optional: 9}, cli.Column{Name: "AT-ONCE", Plain: "PARALLEL", Optional: 10},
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
		row := []any{d.Name, d.Kind, d.Serial, state, d.KCV, keysOf(d), failed, d.Slots, whereDKEK(d)}
		cli.Row(w, append(append(row, loadOf(d.Load)...), d.Weakness)...)
	}
}

// loadOf returns the columns about how much a device has to do.
func loadOf(l *api.DeviceLoad) []any {
	if l == nil {
		return []any{"", "", "", "", ""}
	}
	capacity := ""
	if l.Capacity > 0 {
		capacity = cli.Figure(l.Capacity)
	}
	return []any{cli.Figure(l.Rate), l.Waiting, l.UnderWay, l.AtOnce, capacity}
}

// keysOf says how many key versions a device holds, and of how many that it should hold.
func keysOf(d api.Device) string {
	if d.Restored == nil {
		return strconv.Itoa(d.Keys)
	}
	// The total is from the node's last report, which may be older than the newest keys.
	return fmt.Sprintf("%d of %d", d.Keys, max(d.Keys, d.Restored.Total-d.Restored.Unable))
}

// whereDKEK says who has had the whole DKEK.
func whereDKEK(d api.Device) string {
	switch {
	case d.KCV == "" && (d.State == "gone" || d.State == "locked"):
		return "unknown"
	case d.KCV == "":
		return "none"
	case devicekind.Named(d.Kind).Software:
		return "in software"
	case d.Combines:
		return "put together by the device"
	}
	return "put together by the host"
}

func deviceInfo(a *cli.App) *cobra.Command {
	var query api.DeviceQuery
	var l *localdevice.Local
	c := &cobra.Command{
		Use: "info", Short: "ask a node about its device now, or a device itself", Args: cobra.NoArgs,
		Long: `Asks a node about its device. With --device or --config it opens a device of this
machine instead, which no node may have open, and shows what the device tells
without a PIN. With the PIN from --pin-source it also shows the KCV. Of a PKCS#11
token it says whether it can be a member's device; some tell that only with the PIN.`,
		Example: `  nodectl device info --node node-2
  nodectl device info --device smartcard-hsm:serial=DENK0100000`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if l.Named() {
				return infoHere(ctx, a, l)
			}
			var d api.DeviceDetails
			if err := a.Ask(ctx, api.DeviceInfo, query, &d); err != nil {
				return err
			}
			return a.Show(d, func(w io.Writer) { showDetails(w, d) })
		},
	}
	l = localdevice.LocalDevice(a, c).TakesPIN(c)
	c.Flags().Lookup("pin-source").Usage = "with --device or --config, log in with the device's PIN, " + cli.SourceHelp + "; else without a login"
	c.Flags().StringVar(&query.Node, "node", "", "`NODE`; else the one that answers")
	return c
}

func showDetails(w io.Writer, d api.DeviceDetails) {
	cli.Row(w, "node", d.Name)
	cli.Row(w, "device", d.Kind+" "+d.Serial)
	cli.Row(w, "model", d.Model+" "+d.Firmware)
	state := d.State
	if state == "gone" && strings.Contains(d.Why, hsm.ErrInUse.Error()) {
		state = "in use" // the node cannot open it, but it is there
	}
	cli.Row(w, "state", cli.Standing(state, d.Why))
	cli.Row(w, "logged in", cli.YesNo(d.LoggedIn))
	cli.Row(w, "KCV", d.KCV)
	cli.Row(w, "DKEK", whereDKEK(d.Device))
	free := fmt.Sprintf("%d free", d.FreeSlots)
	if d.FreeSlots < 0 {
		free = "it cannot tell how many are free"
	}
	cli.Row(w, "keys", fmt.Sprintf("%s, in %s, %s", keysOf(d.Device), words.Count(d.Slots, "slot"), free))
	if d.Restored != nil {
		cli.Row(w, "restored", fmt.Sprintf("%d proven since the start, %d failed so far", d.Restored.Done, d.Restored.Failed))
	}
	if d.Restored != nil && d.Restored.Unable > 0 {
		cli.Row(w, "elsewhere",
			"it cannot hold "+words.Count(d.Restored.Unable, "key")+" because of the type or the kind of wrapping: other nodes' devices are used instead")
	}
	if d.Restored != nil && d.Restored.Full {
		cli.Row(w, "full", "to load another key when it is used, the node removes the one that is used least")
	}
	cli.Row(w, "tries left", fmt.Sprintf("PIN %s, SO-PIN %s", localdevice.Count(d.UserTries), localdevice.Count(d.SOTries)))
	cli.Row(w, "types", strings.Join(d.Types, " "))
	blobs := strings.Join(d.BlobKinds, ", ")
	if blobs == "" {
		blobs = "none: " + hsm.ErrWrapsNothing.Error()
	}
	cli.Row(w, "blobs", blobs)
	if d.Weakness != "" {
		cli.Row(w, "weakness", d.Weakness)
	}
	for _, o := range d.Aside {
		cli.Row(w, "kept aside", fmt.Sprintf("slot %d %s %q: %s", o.Slot, o.Type, o.Label, o.Why))
	}
	if d.UnknownObjects > 0 {
		cli.Row(w, "objects", cli.UnknownObjects(d.UnknownObjects))
	}
}

func deviceReplace(a *cli.App) *cobra.Command {
	var node, replaces string
	var newDKEK bool
	var f ceremonycmd.CeremonyFlags
	c := &cobra.Command{
		Use: "replace --node NODE --reason TEXT", Short: "fill a blank device, in place of a broken one",
		Long: `Opens the ceremony that puts the DKEK into the blank device of a node. Once enough
operators approve, as many holders as the threshold says release their shares for
the device. Then every key is restored, and proven under its old public key. If an
approval is needed, the command signs your own, and says so.

A device that has the DKEK, or that is only locked, is refused: it needs no shares.
Enter the PIN of a locked device, or unblock it with the SO-PIN. If both are lost,
stop the node, delete the file of a software device or reset a token with its own
tool, start the node, and run this command.

A card or token also needs its SO-PIN. Without a so-pin-source, enter it before the
command, with device enter so-pin. The node uses an entered SO-PIN once.

If the node itself replaces one that is gone, name that one with --replaces. The
same approval then also covers the reshare that drops the old share, and --wait
waits for both.`,
		Example: `  nodectl device replace --node node-2 --reason "token broke" --wait
  nodectl device replace --node node-4 --replaces node-2 --reason "host destroyed" --wait`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if f.Reason == "" {
				return cli.Usage("device replace wants --reason TEXT: other operators read it")
			}
			s, err := a.Connect(ctx)
			if err != nil {
				return err
			}
			defer s.Close()
			m, err := s.Member(ctx, node)
			if err != nil {
				return err
			}
			request := api.ReplaceRequest{Node: m.ID, NewDKEK: newDKEK, CeremonyTerms: f.Terms()}
			var replaced *api.Endpoint
			if replaces != "" {
				r, err := s.Member(ctx, replaces)
				if err != nil {
					return err
				}
				request.Replaces, replaced = r.ID, &r
				a.Say("the device of %s still has the DKEK, which no reshare changes: wipe or destroy it", r.Name)
			}
			sayFormer(ctx, s, m)
			return ceremonycmd.RunCeremony(a, c, api.DeviceReplace, request, f, WantTarget(m, replaced))
		},
	}
	c.Flags().StringVar(&node, "node", "", "`NODE` with the blank device")
	c.Flags().StringVar(&replaces, "replaces", "", "`NODE` that is gone, and whose share is dropped")
	c.Flags().BoolVar(&newDKEK, "new-dkek", false, "in a rekey before the rewrap: give it the new DKEK, so that it makes keys, and not the former one")
	f.Add(c)
	c.MarkFlagRequired("node")
	return c
}

// WantTarget checks that only the named node is sent shares, and that no other ceremony follows
// than the reshare that was asked for.
func WantTarget(target api.Endpoint, replaced *api.Endpoint) ceremonycmd.Checker {
	return func(s *cli.Session, o *fsm.Open) error {
		if err := WantRecipient(fsm.CeremonyProvision, target)(s, o); err != nil {
			return err
		}
		switch {
		case replaced == nil && o.Successor == nil:
			return nil
		case replaced == nil:
			return errors.New("the node adds a reshare, which was not asked for")
		case o.Successor == nil || o.Successor.Replaced.String() != replaced.ID:
			return fmt.Errorf("the node does not add the reshare that drops %s", replaced.Name)
		}
		rest := slices.DeleteFunc(slices.Clone(s.Members()), func(m api.Endpoint) bool { return m.ID == replaced.ID })
		return WantHolders(o.Successor.Holders, o.Successor.Threshold, rest, 0)
	}
}

// WantRecipient checks the kind of a ceremony, and that only the targets are sent shares.
func WantRecipient(kind fsm.CeremonyKind, targets ...api.Endpoint) ceremonycmd.Checker {
	return func(_ *cli.Session, o *fsm.Open) error {
		if err := ceremonycmd.WantKind(o, kind); err != nil {
			return err
		}
		recipients, err := ceremonycmd.RecipientsOf(o)
		if err != nil {
			return err
		}
		var names []string
		same := len(recipients) == len(targets)
		for _, target := range targets {
			names = append(names, target.Name)
			same = same && slices.ContainsFunc(recipients, func(r *fsm.RecipientStatement) bool {
				return r.Node.Node.String() == target.ID && r.Node.Fingerprint.String() == target.Fingerprint
			})
		}
		if !same {
			return fmt.Errorf("the node would send the shares to others than %s", strings.Join(names, " and "))
		}
		return nil
	}
}

func deviceWipe(a *cli.App) *cobra.Command {
	var node string
	c := &cobra.Command{
		Use: "wipe --node NODE --yes", Short: "erase a node's device", Args: cobra.NoArgs,
		Long: `Erases the device with its DKEK. Every key that the cluster has acknowledged lives
on as a wrapped blob in all logs, and in the other devices that hold it. Only
nodectl device replace brings the keys back into this device, with its approvals
and as many shares as the threshold says. Until then keys that no other device
holds cannot be used; in a cluster of one node those are all keys.

Refused where the device holds an object that belongs to no acknowledged key (see
nodectl device aside). Also refused where too few holders answer with a readable
share to fill the device again, whatever other devices hold. Your key signs the
request, and the node checks that; over the node's own socket no signature is
needed.

A card or token also needs its SO-PIN. Without a so-pin-source, enter it before the
command, with device enter so-pin. The node uses an entered SO-PIN once, so enter it
again before device replace.`,
		Example: "  nodectl device wipe --node node-2",
		RunE: func(c *cobra.Command, _ []string) error {
			return a.InSession(c, func(ctx context.Context, s *cli.Session) error {
				d, err := device(ctx, s, node)
				if err != nil {
					return err
				}
				what := fmt.Sprintf("device %s %s of node %s is erased, with its DKEK and %s: "+
					"those that no other device holds cannot be used until device replace has filled it again",
					d.Kind, d.Serial, d.Name, words.Count(d.Keys, "key version"))
				if n := len(d.Copies); n > 0 {
					what += "; " + words.Count(n, "object that another program made is erased too, and does not come back",
						"objects that other programs made are erased too, and do not come back")
				}
				if err := a.Confirm(ctx, what); err != nil {
					return err
				}
				order, err := signOrder(ctx, s, d, fsm.DeviceStatement{Act: fsm.ActWipe})
				if err != nil {
					return err
				}
				var ack api.Ack
				if err := s.Call(ctx, api.DeviceWipe, api.WipeRequest{Node: d.Node, Serial: d.Serial, OperatorWord: order}, &ack); err != nil {
					return err
				}
				return a.Done(ack, "erased; nodectl device replace --node %s fills it again, with --reason TEXT", d.Name)
			})
		},
	}
	c.Flags().StringVar(&node, "node", "", "`NODE`")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
	c.MarkFlagRequired("node")
	return c
}

func WantHolders(got []dkek.Holder, t int, want []api.Endpoint, threshold int) error {
	names := map[string]bool{}
	for _, h := range got {
		names[h.Node.String()] = true
	}
	for _, m := range want {
		if !names[m.ID] {
			return fmt.Errorf("the node leaves %s without a share", m.Name)
		}
	}
	if len(got) != len(want) {
		return fmt.Errorf("the node plans %s, not %d", words.Count(len(got), "holder"), len(want))
	}
	if least := max(threshold, len(got)/2+1); t < least {
		return fmt.Errorf("the node plans the threshold %d: less than %d", t, least)
	}
	return nil
}
