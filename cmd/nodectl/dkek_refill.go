package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// refill gives the new DKEK to all software devices that answer, or else to the next card or token.
func (r *rekeyer) refill(ctx context.Context, st api.Status) error {
	if st.DKEK.Rekey.EscrowDue && !r.withoutEscrow {
		return cli.Hint("run nodectl dkek escrow or nodectl dkek export, then nodectl dkek rekey again; --without-escrow goes on without",
			errors.New("people have files of the former DKEK only, and those bring back no key of a new backup"))
	}
	var software, hardware []api.Device
	var away []string
	for _, d := range st.Devices {
		switch {
		case !slices.Contains(st.DKEK.Rekey.NotRefilled, d.Name):
		case d.Silent:
			away = append(away, d.Name)
		case devicekind.Named(d.Kind).Software:
			software = append(software, d)
		default:
			hardware = append(hardware, d)
		}
	}
	switch {
	case software != nil:
		return r.fill(ctx, software)
	case hardware == nil:
		return cli.Hint("bring each back, or remove it: nodectl cluster remove NODE; then run this again",
			fmt.Errorf("members that have the former DKEK in their devices do not answer: %s", strings.Join(away, ", ")))
	}
	if err := r.poll(ctx, "no further device is erased until then", refilledWork); err != nil {
		return err
	}
	if !r.flags.Waits() {
		if waits, err := refilledWork(st); err != nil || waits != "" {
			return cmp.Or(err, cli.Hint("run this again later", errors.New(waits)))
		}
	}
	return r.fill(ctx, hardware[:1])
}

// refilledWork says which card or token is still loading its keys. It returns an error if one is empty or has refused keys, so that
// no further one is erased.
func refilledWork(st api.Status) (waits string, err error) {
	for _, d := range st.Devices {
		loaded := cmp.Or(d.Restored, &api.Restored{})
		switch {
		case d.Silent || devicekind.Named(d.Kind).Software:
		case d.State == string(hsm.Blank) || d.State == string(hsm.SharesMissing):
			return "", cli.Hint("fill it first: nodectl device replace --node "+d.Name+` --reason "rekey" --wait; then run this again`,
				fmt.Errorf("the device of %s has no DKEK, so no further one is erased", d.Name))
		case d.KCV != st.DKEK.KCV:
		case loaded.Failed > 0:
			return "", cli.Hint("see nodectl device info --node "+d.Name+" and that node's log; "+
				"nodectl device replace --node NODE refills another one all the same",
				fmt.Errorf("the device of %s has the new DKEK and could not load %s, so no further one is erased",
					d.Name, words.Count(loaded.Failed, "key version")))
		case !loaded.Full && loaded.Done+loaded.Unable < loaded.Total:
			waits = fmt.Sprintf("%s loads its keys: %d of %d", d.Name, loaded.Done, loaded.Total-loaded.Unable)
		}
	}
	return waits, nil
}

// fill opens a provision for each device, and waits until their nodes have reported the new DKEK.
func (r *rekeyer) fill(ctx context.Context, devices []api.Device) error {
	var opened []api.Ceremony
	for _, d := range devices {
		m, err := r.session.Member(ctx, d.Node)
		if err != nil {
			return err
		}
		r.session.App.Say("refilling device %s %s of %s", d.Kind, d.Serial, d.Name)
		request := api.ReplaceRequest{Node: m.ID, CeremonyTerms: r.flags.Terms()}
		c, err := ceremonycmd.OpenCeremony(ctx, r.session, api.DeviceReplace, request, r.flags, wantTarget(m, nil))
		if err != nil {
			return err
		}
		opened = append(opened, c)
	}
	for _, c := range opened {
		if err := r.follow(ctx, c); err != nil {
			return err
		}
	}
	return r.poll(ctx, "a node has not reported its device", func(st api.Status) (string, error) {
		for _, d := range devices {
			if slices.Contains(st.DKEK.Rekey.NotRefilled, d.Name) {
				return "waiting for the report of " + d.Name, nil
			}
		}
		return "", nil
	})
}
