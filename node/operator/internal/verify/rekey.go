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
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// This file has the safeguards against losing keys, or exposing the DKEK, during a rekey or the
// removal of a member. They examine what the nodes have reported, and send no requests. When a
// safeguard applies, the error is a [session.Blocked] with a hint that tells the operator what to do.
// [session.NewBlocked] creates one from three arguments: a code for the kind of safeguard, the hint, and
// the cause.
//
// A rekey deals a new DKEK, rewraps every key under it, and then reprovisions ("refills") each
// device. Reprovisioning erases a hardware device, which must then load all its keys again. So that
// the keys stay available, hardware devices are reprovisioned one at a time.
//
// People outside the cluster may have shares of the DKEK in files, from an escrow or an export. Those
// files cannot decrypt a backup that is made after the rekey. In that case "an escrow is due": the
// rekey normally pauses before it reprovisions devices, until files of the new DKEK have been written.

// SharesNotLost returns an error if status warns that too few shares are left to reconstruct the
// DKEK, in which case a rekey cannot continue.
func SharesNotLost(status api.Status) error {
	// Topics[i] is the topic of Warnings[i]. A faulty node could send lists of different lengths.
	if i := slices.Index(status.Topics, api.TopicLost); i >= 0 && i < len(status.Warnings) {
		return session.NewBlocked(session.GuardObstacle, "follow the instructions in the error above",
			errors.New("the rekey is blocked: "+status.Warnings[i]))
	}
	return nil
}

// NoLostDeviceGetsDKEK returns an error if a device that is recorded as lost would be given the DKEK.
// getsDKEK reports whether the member with the given node ID is to receive the DKEK. notLost is as for
// [DeviceNotLost].
func NoLostDeviceGetsDKEK(status api.Status, notLost []string, getsDKEK func(nodeID string) bool) error {
	for _, device := range status.Devices {
		if !getsDKEK(device.Node) {
			continue
		}
		if err := DeviceNotLost(safety.LostDevicesFromStatus(status), device.Name, device.Serial, notLost); err != nil {
			return err
		}
	}
	return nil
}

// DeviceNotLost returns an error if the device with the given serial number is recorded as lost,
// and so must not be given the DKEK. memberName is the member that uses the device.
//
// A single operator can record any device as lost, so the record may be false. The approvers can
// override it through notLost, which they sign as part of the ceremony or plan. See [safety.LostDevices.Check].
func DeviceNotLost(lost safety.LostDevices, memberName, serial string, notLost []string) error {
	if err := lost.Check(memberName, serial, notLost); err != nil {
		return session.NewBlocked(session.GuardOrder, safety.LostDeviceRemedy(memberName, serial), err)
	}
	return nil
}

// IsRekeyAwaitingEscrow reports whether a rekey has reached the reprovisioning of devices while an
// escrow is due, that is, while people have share files of the former DKEK but none of the new one.
func IsRekeyAwaitingEscrow(rekey *api.Rekey) bool {
	return rekey.Step == api.RekeyRefill && rekey.EscrowDue
}

// NextToReprovision returns the devices of which a rekey may reprovision one now. It chooses among the
// working devices that still have the former DKEK: the software devices if any are left, and otherwise the
// hardware devices. status must show a rekey in which some device still has the former DKEK.
//
// No hardware device may be erased while one with the new DKEK is still loading its keys, or does not work.
// NextToReprovision then returns no devices, and waitReason describes the progress. It returns an error if the
// operator has to act first, for example because a hardware device is blank or has failed to load a key.
func NextToReprovision(status api.Status) (next []safety.Device, waitReason string, err error) {
	if IsRekeyAwaitingEscrow(status.DKEK.Rekey) {
		return nil, "", session.NewBlocked(session.GuardEscrow, hints.For(cause.NewDKEKNoEscrow),
			errors.New("the new DKEK has no escrow or share files, and the old files cannot decrypt backups taken "+
				"after the last device is reprovisioned. Keys cannot be created or rotated until the rekey resumes"))
	}

	remaining := ClassifyForReprovision(status)
	switch {
	case remaining.Software != nil:
		return remaining.Software, "", nil
	case remaining.Hardware == nil: // all remaining devices are unavailable
		return nil, "", session.NewBlocked(session.GuardDevices,
			"resolve the problems above, then run this command again",
			errors.New(strings.Join(remaining.Unavailable, "; ")))
	case remaining.Failures != nil:
		return nil, "", session.NewBlocked(session.GuardDevices, hints.For(cause.RekeyDeviceFailed),
			errors.New("the rekey stopped before erasing the next device: "+strings.Join(remaining.Failures, "; ")))
	case remaining.Loading != nil:
		return nil, strings.Join(remaining.Loading, "; "), nil
	}
	return remaining.Hardware, "", nil
}

// ClassifyForReprovision divides the devices that still have the former DKEK into the result's
// Software, Hardware and Unavailable. A device is unavailable if it does not work or its member does
// not respond. status must show a rekey.
//
// If Hardware is not empty, the result also describes the hardware devices that were erased earlier
// and do not have all their keys back: Loading those that are making progress or may come back, and
// Failures those that need the operator.
func ClassifyForReprovision(status api.Status) safety.Refills {
	parseKCV := func(text string) (kcv dkek.KCV) {
		decoded, _ := hex.DecodeString(text) // text is empty for a device without a DKEK
		copy(kcv[:], decoded)
		return kcv
	}
	// The classification is done by Facts.PendingRefills, which the nodes use too. Convert status to its input.
	facts := safety.Facts{
		Current: safety.DKEK{KCV: parseKCV(status.DKEK.KCV)}, // the new DKEK
		Former: safety.DKEK{
			KCV:       parseKCV(status.DKEK.Rekey.FormerKCV),
			Threshold: status.DKEK.Rekey.FormerThreshold,
		},
	}
	for _, d := range status.Devices {
		facts.Devices = append(facts.Devices, safety.Device{
			Device:     fsm.Device{Kind: d.Kind, Serial: d.Serial, State: d.State, KCV: parseKCV(d.KCV)},
			Name:       d.Name,
			Responsive: !d.Silent,                            // whether the member responds
			Loaded:     *cmp.Or(d.Restored, &api.Restored{}), // progress in loading keys; zero if not reported
		})
	}
	return facts.PendingRefills()
}

// EscrowDueMatcher returns a function that reports whether a warning in check, a node's assessment
// of a rekey, announces that the rekey will pause until the new DKEK has an escrow.
func EscrowDueMatcher(check api.RekeyCheck) func(warning string) bool {
	return func(warning string) bool {
		return check.WarningCauses[warning] == api.CauseEscrowDue
	}
}

// NoEscrowDue returns an error if check predicts that a rekey will pause because an escrow is due. It
// is for a rekey that includes no escrow of the new DKEK. dkekAdjective is as for [EscrowRequiredError].
func NoEscrowDue(check api.RekeyCheck, dkekAdjective string) error {
	if slices.ContainsFunc(slices.Concat(check.Obstacles, check.Warnings), EscrowDueMatcher(check)) {
		return EscrowRequiredError("people", dkekAdjective)
	}
	return nil
}

// EscrowRequiredError returns the error for a rekey that includes no escrow of the new DKEK,
// although people have files of the old one. The arguments become part of the message: people names
// the owners of the files, and dkekAdjective describes the old DKEK as "former" or "stolen".
func EscrowRequiredError(people, dkekAdjective string) error {
	return session.NewBlocked(session.GuardEscrow,
		"pass a NAME.person file or --person NAME=RECIPIENT for each person who is to receive an escrow file",
		fmt.Errorf("the new DKEK needs an escrow, because %s hold escrow or share files of the %s DKEK",
			people, dkekAdjective))
}

// NoKeyLost returns an error if the removal of members would leave a key without a working device
// that can hold it. It also returns an error if the removal might take the last copy of a quarantined
// key. The cluster has no wrapped key for such a key, so it cannot load it into another device.
//
// projection predicts the cluster's state after the removal. If it is nil, NoKeyLost returns nil.
// memberName names the removed members in the error.
func NoKeyLost(projection *safety.Projection, memberName string) error {
	if projection == nil {
		return nil
	}
	// DescribeLostKeys describes the keys that would have no working device left, and DescribeLastCopies the
	// quarantined keys that might be lost. Each returns "" if there are no such keys.
	if projection.DescribeLostKeys() == "" {
		if lastCopies := projection.DescribeLastCopies(); lastCopies != "" {
			return session.NewBlocked(session.GuardDevices,
				hints.For(cause.QuarantineAtRisk)+", or abandon them with --accept-loss",
				errors.New("the plan removes members that may have "+lastCopies))
		}
		return nil
	}

	err := fmt.Errorf("%s has the last working device for %s", memberName, projection.DescribeLostKeys())
	if projection.AwaitsRewrap() { // some keys are still wrapped only under the former DKEK
		return session.NewBlocked(session.GuardDevices, hints.For(cause.LastDeviceOfKeys),
			fmt.Errorf("%w, and a device with the new DKEK cannot load keys yet: rewrap the keys first", err))
	}
	return session.NewBlocked(session.GuardDevices,
		"use a new node whose device can hold those keys (docs/reference/devices.md), or bring back another member "+
			"that has them. If you pass --accept-loss, the keys will be unusable until such a device is added",
		err)
}

// AuthorInEscrow returns an error unless author is one of people, who hold the escrow of the new DKEK. A rekey erases a
// card or token only after its author has decrypted their own file of that escrow.
func AuthorInEscrow(author string, people []string) error {
	if slices.Contains(people, author) {
		return nil
	}
	return session.NewBlocked(session.GuardEscrow, hints.For(cause.AuthorNotInEscrow),
		fmt.Errorf("a new escrow file must be decrypted before any card or token is erased, "+
			"but %s is not in the new escrow (%s)", author, api.OneLine(strings.Join(people, ", "))))
}
