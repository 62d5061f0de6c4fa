package operator

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
)

// stopsForEscrow reports whether the rekey stands before a refill, and waits for files of the new DKEK.
func (r *rekeyer) stopsForEscrow(now *api.Rekey) bool {
	return now.Step == api.RekeyRefill && now.EscrowDue && !r.WithoutEscrow
}

// dueRefills returns all software devices that work, or else the next card or token. While an earlier one loads its
// keys, it returns a text about that instead.
func (r *rekeyer) dueRefills(st api.Status) (due []safety.Device, waiting string, err error) {
	if r.stopsForEscrow(st.DKEK.Rekey) {
		return nil, "", blocked(GuardEscrow,
			"run nodectl dkek escrow or nodectl dkek export, then nodectl cluster backup, and keep the former files "+
				"until then. Then run nodectl dkek rekey again; --without-escrow goes on without",
			errors.New("people have files of the former DKEK only, and those open no backup that is made after "+
				"the last refill. No key can be made or rotated until the rekey goes on"))
	}
	refills := refillsOf(st)
	switch {
	case refills.Software != nil:
		return refills.Software, "", nil
	case refills.Hardware == nil:
		return nil, "", blocked(GuardDevices, "do what that says, and run this again",
			errors.New(strings.Join(refills.Unavailable, "; ")))
	}
	if waiting, err = loading(st); err != nil || waiting != "" {
		return nil, waiting, err
	}
	return refills.Hardware[:1], "", nil
}

// refill opens a provision for each device that is due.
func (r *rekeyer) refill(ctx context.Context, st api.Status) (State, error) {
	due, waiting, err := r.dueRefills(st)
	state := State{Step: api.RekeyRefill, Waiting: waiting}
	for _, d := range due {
		c, err := r.provision(ctx, d)
		if err != nil {
			return state, err
		}
		state.Ceremonies = append(state.Ceremonies, c)
	}
	return state, err
}

func (r *rekeyer) provision(ctx context.Context, d safety.Device) (api.Ceremony, error) {
	r.op.say("refilling device %s %s of %s", d.Kind, d.Serial, d.Name)
	r.refilling = append(r.refilling, d.Name)
	return r.op.ReplaceDevice(ctx, api.ReplaceRequest{Node: d.Name, CeremonyTerms: r.Terms})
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

// loading says which card or token is still loading its keys. It returns an error if one is blank or has refused
// keys, so that no further one is erased.
func loading(st api.Status) (string, error) {
	refills := refillsOf(st)
	if refills.Failures != nil {
		return "", blocked(GuardDevices, "do what that says, and run this again; "+
			"nodectl device replace --node NODE --reason TEXT refills another one all the same",
			errors.New("no further device is erased: "+strings.Join(refills.Failures, "; ")))
	}
	return strings.Join(refills.Loading, "; "), nil
}

// unreported names a member that has yet to report the new DKEK in its refilled device.
func (r *rekeyer) unreported(st api.Status) (string, error) {
	for _, name := range r.refilling {
		if slices.Contains(st.DKEK.Rekey.NotRefilled, name) {
			return "waiting for the report of " + name, nil
		}
	}
	return "", nil
}
