package device

import (
	"cmp"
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
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

const (
	// inventoryFile has an api.CardInventory as JSON. It is not changed once the node is in a cluster, so that all
	// operators draft the same plan from it at any time.
	inventoryFile = "inventory"
	// minFreeBytesToAdopt is an estimate of the room for the two copies of a key that its adoption makes.
	minFreeBytesToAdopt = 8 << 10
)

// ReadInventory returns what TakeInventory has found, or nil.
func (d *Device) ReadInventory() (card *api.CardInventory, err error) {
	content, err := d.node.Files().Read(inventoryFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	} else if err == nil {
		err = json.Unmarshal(content, &card)
	}
	if err != nil {
		return nil, fmt.Errorf("node: the file %q, which only cluster setup needs, cannot be read: %w", inventoryFile, err)
	}
	return card, nil
}

// RemoveInventory undoes TakeInventory.
func (d *Device) RemoveInventory() error { return d.node.Files().Remove(inventoryFile) }

// TakeInventory finds out which keys of a card can be adopted, and writes that down. It changes nothing in the card.
func (d *Device) TakeInventory(ctx context.Context) error {
	h, err := d.Probe(ctx)
	if err != nil {
		return err
	} else if h.Err != nil {
		return local.BadRequest("no key can leave device %s: %s", h.Info.Serial, api.Plain(h.Err.Error()))
	}
	objects, err := d.listObjects(ctx)
	keys := len(slices.DeleteFunc(slices.Clone(objects), func(o hsm.Object) bool { return int(o.Slot) > h.Info.Slots }))
	switch {
	case err != nil:
		return err
	case !d.IsHardware() || !hasOnlyForeignObjects(objects):
		return local.BadRequest("device %s is no card, is empty, or has keys of a cluster", h.Info.Serial)
	case keys+2 > h.Info.Slots || h.Info.FreeBytes >= 0 && h.Info.FreeBytes < minFreeBytesToAdopt:
		return local.BadRequest("card %s needs room for two more keys: see docs/tasks/existing-card.md", h.Info.Serial)
	}
	card := &api.CardInventory{Serial: h.Info.Serial, KCV: dkek.KCV(h.DKEK.KCV).String()}
	before := cmp.Or(d.partialInventory.Swap(nil), card)
	for i, o := range objects {
		entry := api.CardObject{Slot: uint32(o.Slot), Label: text.Printable(o.Label), Type: string(o.Type)}
		if before.Serial == card.Serial && i < len(before.Objects) && before.Objects[i].Slot == entry.Slot {
			entry = before.Objects[i]
		} else if int(o.Slot) > h.Info.Slots {
			entry.Obstacle = "it belongs to no key"
		} else if entry.Obstacle, err = d.examineForAdoption(ctx, o, &entry); err != nil {
			if ctx.Err() != nil { // a full card may take longer than one request
				d.partialInventory.Store(card)
			}
			return fmt.Errorf("node: examine the key in slot %d: %w", o.Slot, err)
		}
		card.Objects = append(card.Objects, entry)
	}
	content, _ := json.Marshal(card) // it has only texts and numbers
	return d.node.Files().Write(inventoryFile, content)
}

// examineForAdoption returns why a key cannot be adopted, or completes its entry.
func (d *Device) examineForAdoption(ctx context.Context, o hsm.Object, entry *api.CardObject) (obstacle string, _ error) {
	details, err := d.InspectKey(ctx, o.Slot)
	switch {
	case err != nil:
		return "", err
	case o.Type.Family() == "" || o.Public == nil && !o.Type.Symmetric():
		return "its type is unknown or not supported, such as a Brainpool curve", nil
	case details.Counted:
		return "it has a use counter, which its copies would lack", nil
	case o.Type.Legacy():
		return "its type is weak, and needs the legacy permission", nil
	case !d.Capabilities().Supports(o.Type):
		return "the card's enrolment lacks its type", nil
	}
	blob, err := d.Wrap(ctx, o.Slot, "")
	if isOperationRefused(err) || err == nil && keyblob.KCVOf(blob) != d.kcv() {
		return "the card does not wrap it under its DKEK, or the reader cuts the answer", nil
	} else if err != nil {
		return "", err
	}
	identity := objectPublicKeyDER(o)
	if o.Type.Symmetric() {
		identity, err = d.ComputeCheckValue(ctx, o.Slot, o.Type, fsm.ImportCheckMessage())
	} else {
		err = d.proveSignature(ctx, o.Slot, o.Public)
	}
	if isOperationRefused(err) {
		return "nodes cannot check it: it may not sign, or its certificate is for another key", nil
	}
	const ecdh = 0x80 // in a card's list of algorithms; an empty list allows all
	header, _ := keyblob.ParseHeader(blob)
	allowsECDH := len(header.Algorithms) == 0 || slices.Contains(header.Algorithms, ecdh)
	entry.Derives = allowsECDH && o.Type.Family() == hsm.FamilyEC
	entry.Fingerprint = fsm.FingerprintOf(identity).String()
	entry.Certificate = IsStorableCertificate(identity, details.Certificate)
	return "", err
}

func isOperationRefused(err error) bool {
	return errors.Is(err, hsm.ErrUnsupported) || errors.Is(err, hsm.ErrTooLarge) || errors.Is(err, ErrWrongKey)
}

// InspectKey returns what another program has stored with a key.
func (d *Device) InspectKey(ctx context.Context, slot hsm.Slot) (hsm.KeyDetails, error) {
	return hsm.InspectKey(ctx, d.rawDevice, slot)
}

// IsStorableCertificate reports whether a cluster would store a certificate for a public key.
func IsStorableCertificate(public, certificate []byte) bool {
	_, err := certs.Parse(public, [][]byte{certificate})
	return err == nil && len(certificate) <= fsm.MaxChainBytes
}

// hasOnlyForeignObjects reports whether there are objects, and no node has made any of them.
func hasOnlyForeignObjects(objects []hsm.Object) bool {
	return len(objects) > 0 && len(filterUntagged(objects)) == len(objects)
}

// IsPreservedByImport reports whether the import of a DKEK leaves the device alone, because it has that DKEK and objects
// of other programs. If it cannot tell, CheckSafeToErase still protects those.
func (d *Device) IsPreservedByImport(ctx context.Context, imported dkek.KCV) bool {
	if imported == (dkek.KCV{}) || !d.HasDKEK(ctx, imported) {
		return false
	}
	if card, _ := d.ReadInventory(); card != nil && card.Serial == d.Serial() { // listing a full card takes long
		return true
	}
	objects, err := d.listObjects(ctx)
	return err == nil && hasOnlyForeignObjects(objects)
}
