package device

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// A new cluster can be set up around a card that another program has already filled with keys. The
// cluster imports the card's DKEK and adopts the keys, without erasing the card. To adopt a key, the node
// has the card wrap it, and imports the wrapped key into the cluster. The original object stays in the
// card.
//
// In preparation, the node takes an inventory: a list of the card's objects that shows which of them can
// be adopted.

const (
	// inventoryFile is the file in the data directory that holds the [api.CardInventory] as JSON. It
	// does not change once the node is in a cluster, so that all operators derive the same setup plan
	// from it, whenever they read it.
	inventoryFile = "inventory"

	// minFreeSlotsToAdopt is the number of slots that an adoption needs. Like any new key, the adopted key
	// needs one slot for itself and one in which its wrapped key is tested.
	minFreeSlotsToAdopt = 2

	// minFreeBytesToAdopt estimates the memory that a card needs for the keys in those two slots.
	minFreeBytesToAdopt = 8 << 10
)

// ReadInventory returns the inventory that [Device.TakeInventory] saved, or nil if there is none.
func (d *Device) ReadInventory() (inventory *api.CardInventory, err error) {
	content, err := d.node.Files().Read(inventoryFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	const unreadableFormat = "node: cannot read the card inventory file %q (needed only for cluster setup): %w"
	if err != nil {
		return nil, fmt.Errorf(unreadableFormat, inventoryFile, err)
	}
	if err := json.Unmarshal(content, &inventory); err != nil {
		return nil, fmt.Errorf(unreadableFormat, inventoryFile, err)
	}
	return inventory, nil
}

// RemoveInventory removes the saved inventory.
func (d *Device) RemoveInventory() error { return d.node.Files().Remove(inventoryFile) }

// TakeInventory determines which of the card's keys can be adopted, and saves the result. It does not
// modify any object in the card.
//
// Examining a full card can take longer than one request is allowed to. If ctx ends while a key is
// being examined, the next call resumes at that key.
func (d *Device) TakeInventory(ctx context.Context) error {
	health, err := d.Probe(ctx)
	if err != nil {
		return err
	}
	if health.Err != nil {
		return local.BadRequest("cannot adopt keys from device %s: %s",
			health.Info.Serial, api.Plain(hints.Explain(health.Err)))
	}

	objects, err := d.listObjects(ctx)
	if err != nil {
		return err
	}
	if !d.IsHardware() || !hasOnlyForeignObjects(objects) {
		return local.BadRequest(
			"cannot adopt keys from device %s: adoption requires a card that already has keys. "+
				"None of them may have been created by a cluster. For a blank device, omit --adopt",
			health.Info.Serial)
	}
	if !hasRoomToAdopt(health.Info, objects) {
		return local.BadRequest(
			"card %s must have space for two more keys before its keys can be adopted: see docs/tasks/existing-card.md",
			health.Info.Serial)
	}

	inventory, err := d.buildInventory(ctx, health, objects)
	if err != nil {
		return err
	}
	content, _ := json.Marshal(inventory) // cannot fail for strings, numbers and booleans
	return d.node.Files().Write(inventoryFile, content)
}

// buildInventory examines each of the card's objects. If ctx interrupts it, it stores the completed entries
// in d.partialInventory, from which the next call consumes them.
func (d *Device) buildInventory(ctx context.Context, health *Health, objects []hsm.Object) (*api.CardInventory, error) {
	inventory := &api.CardInventory{Serial: health.Info.Serial, KCV: dkek.KCV(health.DKEK.KCV).String()}
	var examined []api.CardObject // the entries that an interrupted call completed for the same card
	partial := d.partialInventory.Swap(nil)
	if partial != nil && partial.Serial == inventory.Serial {
		examined = partial.Objects
	}
	for i, object := range objects {
		entry := api.CardObject{
			Slot:  uint32(object.Slot),
			Label: text.SanitiseLabel(object.Label),
			Type:  string(object.Type),
		}
		switch {
		case i < len(examined) && examined[i].Slot == entry.Slot:
			entry = examined[i]
		case !isCardKeySlot(health.Info, object.Slot):
			entry.Obstacle = "it belongs to no key"
		default:
			obstacle, err := d.examineForAdoption(ctx, object, &entry)
			if err != nil {
				if ctx.Err() != nil {
					d.partialInventory.Store(inventory)
				}
				return nil, fmt.Errorf("node: cannot examine the key in slot %d: %w", object.Slot, err)
			}
			entry.Obstacle = obstacle
		}
		inventory.Objects = append(inventory.Objects, entry)
		inventory.IDs = append(inventory.IDs, append([]byte{}, object.ID...))
	}
	return inventory, nil
}

// isCardKeySlot reports whether slot is one of a card's key slots. The card lists certificates and
// data that belong to no key under higher numbers.
func isCardKeySlot(info hsm.Info, slot hsm.Slot) bool { return int(slot) <= info.Slots }

// hasRoomToAdopt reports whether a card that holds the given objects has enough slots and memory for an
// adoption.
func hasRoomToAdopt(info hsm.Info, objects []hsm.Object) bool {
	freeSlots := info.Slots
	for _, object := range objects {
		if isCardKeySlot(info, object.Slot) {
			freeSlots--
		}
	}
	// FreeBytes is negative if the card does not report its free memory.
	hasMemory := info.FreeBytes < 0 || info.FreeBytes >= minFreeBytesToAdopt
	return freeSlots >= minFreeSlotsToAdopt && hasMemory
}

// examineForAdoption tests whether a key in the card can be adopted. If not, it returns the
// obstacle as a text for the operator. Otherwise it fills in the Derives, Fingerprint and
// Certificate fields of entry. An error means that the test could not be completed, and the caller
// must then discard both the obstacle and entry.
func (d *Device) examineForAdoption(
	ctx context.Context, object hsm.Object, entry *api.CardObject,
) (obstacle string, _ error) {
	details, err := d.InspectKey(ctx, object.Slot)
	switch {
	case err != nil:
		return "", err
	case object.Type.Family() == "" || (object.Public == nil && !object.Type.Symmetric()):
		return "its type is unknown or not supported, such as brainpoolP320r1", nil
	case details.Counted: // the card limits how often the key can be used
		return "it has a use counter, which its copies would lack", nil
	case !d.Capabilities().Supports(object.Type):
		// Enrolment is the test that determines which types of key a device can restore.
		return "the card's enrolment lacks its type", nil
	}

	// The key must be able to leave the card, wrapped under the card's DKEK.
	const defaultBlobKind = ""
	blob, err := d.Wrap(ctx, object.Slot, defaultBlobKind)
	underOtherDKEK := err == nil && keyblob.KCVOf(blob) != d.kcv()
	if isOperationRefused(err) || underOtherDKEK {
		return "the card does not wrap it under its DKEK, or the reader cuts the answer", nil
	}
	if err != nil {
		return "", err
	}

	// Before a node uses a key, it tests the key with a MAC or a signature. The key must therefore permit
	// that operation. identity is the value from which the key's fingerprint is computed: the public key
	// or, for a symmetric key, its MAC of a fixed message.
	identity := objectPublicKeyDER(object)
	var keyTestErr error // either a refusal, which is an obstacle, or a failure of the card, which is returned
	if object.Type.Symmetric() {
		identity, keyTestErr = d.ComputeCheckValue(ctx, object.Slot, object.Type, fsm.ImportCheckMessage())
	} else {
		keyTestErr = d.proveSignature(ctx, object.Slot, object.Public)
	}
	if isOperationRefused(keyTestErr) {
		return "nodes cannot check it: it may not sign, or its certificate is for another key", nil
	}

	// This check comes last, because the advice to use --legacy holds only for a key without other obstacles.
	if object.Type.Legacy() {
		return "its type is weak, and needs the legacy permission: wrap it, and import it with --legacy", keyTestErr
	}

	entry.Derives = blobAllowsECDH(blob) && object.Type.Family() == hsm.FamilyEC
	entry.Fingerprint = fsm.FingerprintOf(identity).String()
	entry.Certificate = IsStorableCertificate(identity, details.Certificate)
	return "", keyTestErr
}

// blobAllowsECDH reports whether a wrapped key may be used for ECDH. Its header lists the permitted
// algorithms, and an empty list allows all of them.
func blobAllowsECDH(blob []byte) bool {
	const algorithmECDH = 0x80 // the card's identifier for ECDH
	header, _ := keyblob.ParseHeader(blob)
	return len(header.Algorithms) == 0 || slices.Contains(header.Algorithms, algorithmECDH)
}

// isOperationRefused reports whether err shows that an operation does not work with a particular key,
// as opposed to a failure of the card.
func isOperationRefused(err error) bool {
	return errors.Is(err, hsm.ErrUnsupported) || errors.Is(err, hsm.ErrTooLarge) || errors.Is(err, ErrWrongKey)
}

// InspectKey returns the details, such as a certificate, that another program has stored with the key
// in a slot.
func (d *Device) InspectKey(ctx context.Context, slot hsm.Slot) (hsm.KeyDetails, error) {
	return hsm.InspectKey(ctx, d.rawDevice, slot)
}

// IsStorableCertificate reports whether certificate is a certificate for the given public key, and is
// small enough for the replicated state. Both arguments are DER-encoded.
func IsStorableCertificate(public, certificate []byte) bool {
	_, err := certs.ParseChain(public, [][]byte{certificate})
	return err == nil && len(certificate) <= fsm.MaxChainBytes
}

// hasOnlyForeignObjects reports whether there is at least one object, and none carries the tag with
// which nodes mark the objects that they create.
func hasOnlyForeignObjects(objects []hsm.Object) bool {
	return len(objects) > 0 && len(filterUntagged(objects)) == len(objects)
}

// IsPreservedByImport reports whether a ceremony that imports a DKEK must leave the device as it is,
// instead of initialising it. imported is the check value of that DKEK. The device is preserved if it
// already has that DKEK, and its keys are to be adopted. The keys are taken to be awaiting adoption if
// the node has an inventory of the device, or if the device holds only other programs' objects.
//
// It returns false if the device cannot be queried. [Device.CheckSafeToErase] then still protects the
// objects.
func (d *Device) IsPreservedByImport(ctx context.Context, imported dkek.KCV) bool {
	if imported == (dkek.KCV{}) || !d.HasDKEK(ctx, imported) {
		return false
	}
	// Try the inventory first, because listing a full card is slow.
	if inventory, _ := d.ReadInventory(); inventory != nil && inventory.Serial == d.Serial() {
		return true
	}
	objects, err := d.listObjects(ctx)
	return err == nil && hasOnlyForeignObjects(objects)
}
