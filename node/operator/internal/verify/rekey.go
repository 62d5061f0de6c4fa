package verify

import (
	"cmp"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/causes"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// SharesNotLost returns an error if too few shares are left for a rekey to go on.
func SharesNotLost(st api.Status) error {
	if at := slices.Index(st.Topics, api.TopicLost); at >= 0 && at < len(st.Warnings) { // one topic for each warning
		return session.Block(session.GuardObstacle, "do what that says",
			errors.New("the rekey is blocked: "+st.Warnings[at]))
	}
	return nil
}

// NoLostDeviceGetsDKEK returns an error if one of the members that get the DKEK uses a device which is recorded as lost,
// unless the reason of the step declares that record false.
func NoLostDeviceGetsDKEK(st api.Status, reason string, getsDKEK func(id string) bool) error {
	for _, d := range st.Devices {
		if !getsDKEK(d.Node) {
			continue
		}
		if err := DeviceNotLost(safety.LostDevicesOf(st), d.Name, d.Serial, reason); err != nil {
			return err
		}
	}
	return nil
}

// DeviceNotLost is [safety.LostDevices.Check], with the guard and the remedy in its error.
func DeviceNotLost(lost safety.LostDevices, member, serial, reason string) error {
	if err := lost.Check(member, serial, reason); err != nil {
		return session.Block(session.GuardOrder, safety.LostDeviceRemedy(member, serial), err)
	}
	return nil
}

// IsRekeyAwaitingEscrow reports whether the rekey stands before a refill, and waits for files of the new DKEK.
func IsRekeyAwaitingEscrow(now *api.Rekey) bool {
	return now.Step == api.RekeyRefill && now.EscrowDue
}

// NextToReprovision returns the devices to refill now: all working software devices, or else the next card or token. While
// an earlier card or token still loads its keys, none is due, and waiting says why.
func NextToReprovision(st api.Status, withoutEscrow bool) (due []safety.Device, waiting string, err error) {
	if IsRekeyAwaitingEscrow(st.DKEK.Rekey) && !withoutEscrow {
		return nil, "", session.Block(session.GuardEscrow,
			"run nodectl dkek escrow or nodectl dkek export, then nodectl cluster backup, and keep the former files "+
				"until then. Then run nodectl dkek rekey again; --without-escrow goes on without",
			errors.New("people have files of the former DKEK only, and those open no backup that is made after "+
				"the last refill. No key can be made or rotated until the rekey goes on"))
	}
	refills := ClassifyForReprovision(st)
	switch {
	case refills.Software != nil:
		return refills.Software, "", nil
	case refills.Hardware == nil: // all devices that are left are unavailable
		return nil, "", session.Block(session.GuardDevices, "do what that says, and run this again",
			errors.New(strings.Join(refills.Unavailable, "; ")))
	}
	if waiting, err = KeyLoadingProgress(st); err != nil || waiting != "" {
		return nil, waiting, err
	}
	return refills.Hardware[:1], "", nil
}

// ClassifyForReprovision orders the refills by what a status says about the devices. The nodes check for outages themselves.
func ClassifyForReprovision(st api.Status) safety.Refills {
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

// KeyLoadingProgress says which card or token is still loading its keys. It returns an error if one is blank or has refused
// keys, so that no further one is erased.
func KeyLoadingProgress(st api.Status) (string, error) {
	refills := ClassifyForReprovision(st)
	if refills.Failures != nil {
		return "", session.Block(session.GuardDevices, "do what that says, and run this again; "+
			"nodectl device replace --node NODE --reason TEXT refills another one all the same",
			errors.New("no further device is erased: "+strings.Join(refills.Failures, "; ")))
	}
	return strings.Join(refills.Loading, "; "), nil
}

// EscrowDueMatcher returns a predicate that matches the warning that a rekey will stop until there is a new escrow.
func EscrowDueMatcher(found api.RekeyCheck) func(text string) bool {
	return func(text string) bool { return causes.OfWarning(found.WarningCauses, "", text) == api.CauseEscrowDue }
}

// NoEscrowDue returns an error if a rekey would stop because people have escrow or share files of the former DKEK.
func NoEscrowDue(found api.RekeyCheck, which string) error {
	if slices.ContainsFunc(slices.Concat(found.Obstacles, found.Warnings), EscrowDueMatcher(found)) {
		return EscrowRequiredError("people", which)
	}
	return nil
}

// EscrowRequiredError returns the error for a rekey without an escrow, where these people have files of the "stolen" or
// "former" DKEK.
func EscrowRequiredError(people, which string) error {
	return session.Block(session.GuardEscrow,
		"add the files NAME.person of the people who get one, or --person NAME=RECIPIENT",
		fmt.Errorf("the new DKEK needs an escrow, since %s have files of the %s one", people, which))
}

// NoKeyLost returns an error if a projection, which may be nil, leaves a key without its last working device,
// or removes the last copy of a quarantined key.
func NoKeyLost(after *safety.Projection, member string) error {
	if after == nil {
		return nil
	}
	if after.LostKeys() == "" {
		if copies := after.LastCopies(); copies != "" {
			return session.Block(session.GuardDevices, safety.AdoptRemedy+", or give them up with --accept-loss",
				errors.New("the plan removes members that may have "+copies))
		}
		return nil
	}
	err := fmt.Errorf("%s has the last working device for %s", member, after.LostKeys())
	if after.AwaitsRewrap() {
		return session.Block(session.GuardDevices, "run nodectl dkek rekey, and then this command again",
			fmt.Errorf("%w, and a device with the new DKEK cannot load keys yet: rewrap the keys first", err))
	}
	return session.Block(session.GuardDevices,
		"take a new node whose device can hold those keys (docs/reference/devices.md), or bring "+
			"back another member that has them; with --accept-loss, nobody can use them until such a device is added",
		err)
}
