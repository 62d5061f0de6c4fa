package keys

import (
	"context"
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// AddAttestation stores a statement with an imported version: NAME@VERSION, or a key's newest one.
func (k *Keys) AddAttestation(
	ctx context.Context, caller local.Caller, request fsm.RequestID, ref string, a hsm.Attestation,
) error {
	if err := k.CheckReady(); err != nil {
		return err
	}
	if err := k.node.AwaitKindSupport(ctx, fsm.KindKeyAttest, "attestations"); err != nil { // it reads the newest state
		return err
	}
	key, version, err := FindVersion(k.node.View(), ref)
	if err != nil {
		return err
	}
	body := fsm.NewKeyAttest(version, a)
	if err := body.Validate(); err != nil {
		return err
	}
	return k.proposeChange(ctx, caller, request, key.Name, func(string, uint64) fsm.Body { return body })
}

// ExplainNoAttestation explains why a version has no attestation. code is one of those of api.Attestation.Absent.
func ExplainNoAttestation(view *fsm.View, v *fsm.Version) (code, reason string) {
	serial := v.Material.Serial
	kind := deviceKindBySerial(view, serial)
	switch {
	case len(v.Material.Public) == 0:
		return "symmetric", "devices sign statements only for key pairs"
	case !v.State.Live():
		return "destroyed", "the version is destroyed, which also removes its statement"
	case v.Foreign():
		return "imported", "the version was imported without a statement"
	case kind != "" && !v.Adopted && !devicekind.Named(kind).Attests:
		return "device", fmt.Sprintf("it was made in device %s, and devices of kind %s give no statement", serial, kind)
	case view.CommandVersion() < fsm.MinCommandVersion(fsm.KindKeyAttest):
		return "upgrade", "the cluster stores no statements yet. If a card signed one, its node keeps it " +
			"until you run nodectl cluster upgrade"
	}
	return "missing", "no node has stored a statement. The node of the device may be stopped, the device may sign " +
		"none, its reader may have cut the answer, or the key left the card under release 0.3.0 or older"
}

// deviceKindBySerial returns the kind of a present or former device, or "" if the state does not know it.
func deviceKindBySerial(view *fsm.View, serial string) string {
	for m := range view.Members() {
		if m.Device != nil && m.Device.Serial == serial {
			return m.Device.Kind
		}
	}
	for d := range view.FormerDevices() {
		if d.Serial == serial {
			return d.Kind
		}
	}
	return ""
}
