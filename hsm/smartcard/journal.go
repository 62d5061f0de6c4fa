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

// When some cards generate a key, they overwrite the description that the driver stored for it, which contains the
// key's label and tag. The driver then writes the description again. If it were interrupted before that, the new key
// would be indistinguishable from a key of another program. So before the driver generates a key in a card that may
// behave this way, it copies the description to a second file, the journal. After an interruption, the next List,
// Generate or Unwrap restores the description from there.

// journalMagic distinguishes the journal from another program's data object with the same file identifier.
const journalMagic = "keycustodian"

// journal records a key that is being generated.
type journal struct {
	slot        hsm.Slot
	holder      string // the random subject name in a key pair's certificate request; empty for an AES key
	description []byte
}

// encode returns a DER sequence of four elements: journalMagic, the slot, the holder name and the description.
func (j journal) encode() []byte {
	inner := cvc.Append(nil, tagUTF8String, []byte(journalMagic))
	inner = cvc.Append(inner, tagInteger, encodeKeyReference(j.slot))
	inner = cvc.Append(inner, tagUTF8String, []byte(j.holder))
	return cvc.Append(nil, tagSequence, inner, j.description)
}

// parseJournal decodes a journal. It returns false for other content, such as a file of another program.
func parseJournal(content []byte) (journal, bool) {
	outer, _, err := cvc.Take(content)
	if err != nil || outer.Tag != tagSequence {
		return journal{}, false
	}
	parts, err := cvc.Split(outer.Value)
	if err != nil || len(parts) != 4 {
		return journal{}, false
	}
	magic, slot, holder, description := parts[0].Value, parts[1].Value, parts[2].Value, parts[3].Whole
	if string(magic) != journalMagic || len(slot) == 0 {
		return journal{}, false
	}
	return journal{slot: hsm.Slot(slot[len(slot)-1]), holder: string(holder), description: description}, true
}

// newHolder returns a random holder name for the certificate request of a new key pair. The name is short enough
// for the command that generates a P-256 key to fit into 255 bytes.
func newHolder() string { return fmt.Sprintf("UTKC%05d", rand.IntN(100000)) }

// writeDescriptionAndJournal writes the description of a key that is about to be generated, and then the journal.
// instruction is the card command that will create the key, and listed holds the card's keys and files.
//
// The journal is omitted if instruction is known to preserve descriptions on this card, or if another program is
// using the journal's file.
func (d *Device) writeDescriptionAndJournal(
	ctx context.Context, op string, instruction byte, entry journal, listed inventory,
) error {
	if err := d.writeFile(ctx, op, fileID(prefixDescription, entry.slot), entry.description); err != nil {
		return err
	}
	usedByOtherProgram := listed.files[fileJournal] // replayJournal has already deleted any journal of this driver
	if d.preservesDescription[instruction] || usedByOtherProgram {
		return nil
	}
	d.mayHaveJournal = true
	return d.writeFile(ctx, op, fileJournal, entry.encode())
}

// ensureDescription rewrites the description of a new key if the card has replaced it, and deletes the journal.
// Once an instruction has been seen to preserve the description, the check is skipped for that instruction.
func (d *Device) ensureDescription(
	ctx context.Context, op string, instruction byte, slot hsm.Slot, description []byte,
) error {
	if d.preservesDescription[instruction] {
		return nil
	}
	replaced, err := d.rewriteDescription(ctx, op, slot, description)
	if err != nil {
		return err
	}
	d.preservesDescription[instruction] = !replaced
	return d.deleteJournal(ctx, op)
}

// deleteJournal deletes the journal, if this Device may have written one.
func (d *Device) deleteJournal(ctx context.Context, op string) error {
	if !d.mayHaveJournal {
		return nil
	}
	_, err := d.deleteObject(ctx, op, fileJournal)
	return err
}

// replayJournal restores the description that an interrupted Generate left in the journal, and then deletes the
// journal from the card and from the inventory. If the file belongs to another program, it stays in both.
func (d *Device) replayJournal(ctx context.Context, op string, listed inventory) error {
	if !listed.files[fileJournal] {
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
	if listed.hasKey(entry.slot) {
		if err := d.restoreDescription(ctx, op, entry); err != nil {
			return err
		}
	}
	_, err = d.deleteObject(ctx, op, fileJournal)
	delete(listed.files, fileJournal)
	return err
}

// restoreDescription restores the description from the journal, unless the slot now holds a key of another program.
func (d *Device) restoreDescription(ctx context.Context, op string, entry journal) error {
	matches, err := d.keyMatchesJournal(ctx, op, entry)
	if err != nil || !matches {
		return err
	}
	_, err = d.rewriteDescription(ctx, op, entry.slot, entry.description)
	return err
}

// keyMatchesJournal reports whether the key in the journal's slot is the one that was being generated. A key pair
// must have the journal's holder name in its certificate request. An AES key must list its permitted algorithms in an
// order that only this driver uses.
func (d *Device) keyMatchesJournal(ctx context.Context, op string, entry journal) (bool, error) {
	if entry.holder != "" {
		content, err := d.readFile(ctx, op, fileID(prefixPublic, entry.slot))
		if err != nil && !isNoFile(err) {
			return false, err
		}
		request, _, err := cvc.Parse(content)
		return err == nil && request.Holder == entry.holder, nil
	}

	// The algorithm list is readable in the header of the wrapped key.
	blob, word, err := d.sendWithRetry(ctx, op, wrapCommand(entry.slot))
	if err != nil || word != statusOK {
		return false, err
	}
	header, err := keyblob.ParseHeader(blob)
	return err == nil && header.Type == keyblob.TypeAES && string(header.Algorithms) == algorithmListAES, nil
}

// rewriteDescription writes a key's description again if it is missing or was replaced, and reports whether it was.
func (d *Device) rewriteDescription(
	ctx context.Context, op string, slot hsm.Slot, description []byte,
) (replaced bool, err error) {
	id := fileID(prefixDescription, slot)
	stored, err := d.readFile(ctx, op, id)
	switch {
	case err != nil && !isNoFile(err):
		return false, err
	case bytes.HasPrefix(stored, description): // any bytes after the description are ignored
		return false, nil
	}
	return true, d.writeFile(ctx, op, id, description)
}
