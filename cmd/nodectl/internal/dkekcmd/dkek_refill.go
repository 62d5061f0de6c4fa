package dkekcmd

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/safety"
	"github.com/keycustodian/keycustodian/node/api"
)

// stopsForEscrow reports whether the rekey stands before a refill, and waits for files of the new DKEK.
func (r *rekeyer) stopsForEscrow(now *api.Rekey) bool {
	return now.Step == api.RekeyRefill && now.EscrowDue && !r.withoutEscrow
}

// refill gives the new DKEK to all software devices that work, or else to the next card or token.
func (r *rekeyer) refill(ctx context.Context, st api.Status) error {
	if r.stopsForEscrow(st.DKEK.Rekey) {
		return cli.Hint("run nodectl dkek escrow or nodectl dkek export, then nodectl cluster backup, and keep the former files until then. "+
			"Then run nodectl dkek rekey again; --without-escrow goes on without",
			errors.New("people have files of the former DKEK only, and those open no backup that is made after the last refill. "+
				"No key can be made or rotated until the rekey goes on"))
	}
	refills := refillsOf(st)
	switch {
	case refills.Software != nil:
		return r.fill(ctx, refills.Software)
	case refills.Hardware == nil:
		return cli.Hint("do what that says, and run this again", errors.New(strings.Join(refills.Unavailable, "; ")))
	}
	if err := r.poll(ctx, "no further device is erased until then", refilledWork); err != nil {
		return err
	}
	if !r.flags.Waits() {
		if waits, err := refilledWork(st); err != nil || waits != "" {
			return cmp.Or(err, cli.Hint("run this again later", errors.New(waits)))
		}
	}
	return r.fill(ctx, refills.Hardware[:1])
}

// refillsOf orders the refills by what a status says about the devices. The nodes check for outages themselves.
func refillsOf(st api.Status) safety.Refills {
	kcv := func(text string) (parsed dkek.KCV) {
		decoded, _ := hex.DecodeString(text) // a device without a DKEK has none
		copy(parsed[:], decoded)
		return parsed
	}
	facts := safety.Facts{
		Present: safety.DKEK{KCV: kcv(st.DKEK.KCV)},
		Former:  safety.DKEK{KCV: kcv(st.DKEK.Rekey.FormerKCV), Threshold: st.DKEK.Rekey.FormerThreshold},
	}
	for _, d := range st.Devices {
		facts.Devices = append(facts.Devices, safety.Device{
			Device: fsm.Device{Kind: d.Kind, Serial: d.Serial, State: d.State, KCV: kcv(d.KCV)},
			Name:   d.Name, Answers: !d.Silent, Loaded: *cmp.Or(d.Restored, &api.Restored{}),
		})
	}
	return facts.Refills()
}

// refilledWork says which card or token is still loading its keys. It returns an error if one is empty or has refused keys, so that
// no further one is erased.
func refilledWork(st api.Status) (waits string, err error) {
	refills := refillsOf(st)
	if refills.Failures != nil {
		return "", cli.Hint("do what that says, and run this again; nodectl device replace --node NODE --reason TEXT refills another one all the same",
			errors.New("no further device is erased: "+strings.Join(refills.Failures, "; ")))
	}
	return strings.Join(refills.Loading, "; "), nil
}

// fill opens a provision for each device, and waits until their nodes have reported the new DKEK.
func (r *rekeyer) fill(ctx context.Context, devices []safety.Device) error {
	var opened []api.Ceremony
	for _, d := range devices {
		m, err := r.session.Member(ctx, d.Name)
		if err != nil {
			return err
		}
		r.session.App.Say("refilling device %s %s of %s", d.Kind, d.Serial, d.Name)
		request := api.ReplaceRequest{Node: m.ID, CeremonyTerms: r.flags.Terms()}
		c, err := r.flags.Operator(r.session).ReplaceDevice(ctx, request)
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
