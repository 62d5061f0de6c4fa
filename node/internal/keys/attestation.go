package keys

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// An attestation is a statement, signed by a card, that a key pair was generated inside that card.
// If a card attests a key that the cluster generates, the card's node stores the attestation. An
// import does not store one, but it can be supplied separately.

// AddAttestation stores the attestation of a version, without verifying its signature. An operator may
// do so only for a version that originates outside the cluster (see [fsm.Version.Foreign]).
// ref is NAME@VERSION, or NAME for the newest version.
func (k *Keys) AddAttestation(
	ctx context.Context, caller local.Caller, requestID fsm.RequestID, ref string, attestation hsm.Attestation,
) error {
	if err := k.CheckReady(); err != nil {
		return err
	}
	view, err := k.node.LatestView(ctx) // another node may just have imported the version
	if err != nil {
		return err
	}
	key, version, err := FindVersion(view, ref)
	if err != nil {
		return err
	}
	body := fsm.NewKeyAttest(version, attestation)
	if err := body.Validate(); err != nil {
		return err
	}
	// proposeChange submits the command that the callback builds from a key name and a version number. The
	// callback ignores both, because body already identifies the version.
	return k.proposeChange(ctx, caller, requestID, key.Name, func(string, uint64) fsm.Body { return body })
}

// ExplainNoAttestation explains why version has no attestation. It returns a machine-readable code
// for the field Absent of api.Attestation, and a reason to show to the user.
func ExplainNoAttestation(view *fsm.View, version *fsm.Version) (code, reason string) {
	serial := version.Material.Serial // of the device that generated or imported the version
	kind := deviceKindBySerial(view, serial)
	// An adopted version is one that a restore or recovery dropped from the state, and that was imported
	// again from a device's copy. That device need not be the one that generated it.
	isGeneratorKnown := kind != "" && !version.Adopted

	switch {
	case len(version.Material.Public) == 0:
		return "symmetric", "devices attest only key pairs, not symmetric keys"
	case !version.State.Live():
		return "destroyed", "the version is destroyed, which also removes its attestation"
	case version.Foreign(): // originates outside the cluster
		return "imported", "the version was imported without an attestation"
	case isGeneratorKnown && !devicekind.Named(kind).Attests:
		return "device", fmt.Sprintf("the key was generated in device %s, and devices of kind %s do not attest keys",
			serial, kind)
	case view.CommandVersion() < fsm.MinLiveVersion:
		return "upgrade", "the cluster has not been upgraded yet. If a card signed an attestation, " +
			"its node keeps it until then: " + hints.For(cause.NotUpgraded)
	}
	return "missing", "no node has stored an attestation. If the device's node is stopped, start it and try again. " +
		"Other possible causes: the device does not attest keys; its card reader truncated the response; " +
		"the key was removed from the card before its attestation was saved"
}

// deviceKindBySerial returns the kind of the current or former device with the given serial number,
// or "" if view has no record of that device.
func deviceKindBySerial(view *fsm.View, serial string) string {
	for member := range view.Members() {
		if member.Device != nil && member.Device.Serial == serial {
			return member.Device.Kind
		}
	}
	for former := range view.FormerDevices() {
		if former.Serial == serial {
			return former.Kind
		}
	}
	return ""
}
