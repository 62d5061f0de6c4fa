package smartcard

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

// Some cards write a description of their own when they make a key, over that of the host. The
// driver then writes the host's again. If it is interrupted before that, nothing tells the new key
// from one of another program. So before it makes a key in a card that may do this, it writes the
// description to a second file, the journal, which the next List or Generate restores.

// journalMagic is in the journal, to tell it from a data object of another program.
const journalMagic = "keycustodian"

// journal is a key that is being made.
type journal struct {
	slot        hsm.Slot
	holder      string // in the request of a new key pair; empty for an AES key
	description []byte
}

func (j journal) encode() []byte {
	inner := cvc.Append(nil, 0x0C, []byte(journalMagic))
	inner = cvc.Append(inner, 0x02, encodeKeyReference(j.slot))
	inner = cvc.Append(inner, 0x0C, []byte(j.holder))
	return cvc.Append(nil, 0x30, inner, j.description)
}

// parseJournal returns false for a file of another program.
func parseJournal(content []byte) (journal, bool) {
	outer, _, err := cvc.Take(content)
	if err != nil || outer.Tag != 0x30 {
		return journal{}, false
	}
	parts, err := cvc.Split(outer.Value)
	if err != nil || len(parts) != 4 || string(parts[0].Value) != journalMagic || len(parts[1].Value) == 0 {
		return journal{}, false
	}
	number := parts[1].Value
	return journal{hsm.Slot(number[len(number)-1]), string(parts[2].Value), parts[3].Whole}, true
}

// newHolder returns the holder for the request of a new key pair. It has no meaning, and is so short
// that the command for a key on P-256 fits into 255 bytes.
func newHolder() string { return fmt.Sprintf("UTKC%05d", rand.IntN(100000)) }

// writeDescriptionAndJournal writes the description of a key before the card makes it, and the journal unless the card
// is known to keep descriptions.
func (d *Device) writeDescriptionAndJournal(ctx context.Context, op string, instruction byte, entry journal, all inventory) error {
	if err := d.writeFile(ctx, op, fileID(prefixDescription, entry.slot), entry.description); err != nil {
		return err
	}
	if d.keepsDescription[instruction] || all.files[fileJournal] { // the file of another program
		return nil
	}
	d.mayHaveJournal = true
	return d.writeFile(ctx, op, fileJournal, entry.encode())
}

// confirmDescription writes the description of a new key again if the card has replaced it. It remembers
// whether the card does that.
func (d *Device) confirmDescription(ctx context.Context, op string, instruction byte, slot hsm.Slot, description []byte) error {
	if d.keepsDescription[instruction] {
		return nil
	}
	replaced, err := d.rewriteDescription(ctx, op, slot, description)
	if err != nil {
		return err
	}
	d.keepsDescription[instruction] = !replaced
	return d.deleteJournal(ctx, op)
}

// deleteJournal deletes the journal, if announce has written it.
func (d *Device) deleteJournal(ctx context.Context, op string) error {
	if !d.mayHaveJournal {
		return nil
	}
	_, err := d.deleteObject(ctx, op, fileJournal)
	return err
}

// replayJournal completes what the journal of an interrupted Generate says. If the file belongs to another
// program, it stays in the inventory.
func (d *Device) replayJournal(ctx context.Context, op string, all inventory) error {
	if !all.files[fileJournal] {
		return nil
	}
	content, err := d.readFile(ctx, op, fileJournal)
	if err != nil && !isNoFile(err) {
		return err
	}
	entry, ours := parseJournal(content)
	if !ours {
		return nil
	}
	if all.hasKey(entry.slot) {
		if err := d.restoreDescription(ctx, op, entry); err != nil {
			return err
		}
	}
	_, err = d.deleteObject(ctx, op, fileJournal)
	delete(all.files, fileJournal)
	return err
}

// restoreDescription writes the host's description of a key again, unless the slot has the key of another
// program by now.
func (d *Device) restoreDescription(ctx context.Context, op string, entry journal) error {
	matches, err := d.keyMatchesJournal(ctx, op, entry)
	if err != nil || !matches {
		return err
	}
	_, err = d.rewriteDescription(ctx, op, entry.slot, entry.description)
	return err
}

// keyMatchesJournal reports whether the key in the journal's slot is the one that was being made there. A key
// pair has the journal's holder in its request. An AES key has an algorithm list in an order that
// only this driver uses.
func (d *Device) keyMatchesJournal(ctx context.Context, op string, entry journal) (bool, error) {
	if entry.holder != "" {
		content, err := d.readFile(ctx, op, fileID(prefixPublic, entry.slot))
		if err != nil && !isNoFile(err) {
			return false, err
		}
		request, _, err := cvc.Parse(content)
		return err == nil && request.Holder == entry.holder, nil
	}
	blob, word, err := d.ask(ctx, op, wrapCommand(entry.slot))
	if err != nil || word != statusOK {
		return false, err
	}
	header, err := keyblob.ParseHeader(blob)
	return err == nil && header.Type == keyblob.TypeAES && string(header.Algorithms) == algorithmListAES, nil
}

// rewriteDescription writes a description again if the card has replaced it, and reports whether it had.
func (d *Device) rewriteDescription(ctx context.Context, op string, slot hsm.Slot, description []byte) (replaced bool, err error) {
	id := fileID(prefixDescription, slot)
	stored, err := d.readFile(ctx, op, id)
	switch {
	case err != nil && !isNoFile(err):
		return false, err
	case bytes.HasPrefix(stored, description): // the rest of a longer file has no meaning
		return false, nil
	}
	return true, d.writeFile(ctx, op, id, description)
}
