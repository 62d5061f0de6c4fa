package devicecmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node"
)

// This file has the parts of "nodectl device enroll --blank" for a card that is already a spare (a scratch card).
// Several nodes can share one spare, and each of them stores both its PINs.

// formerSpareLabel marks a spare that is becoming a node's device. A node sends no PIN to a scratch card that has a
// label other than its own, whereas a card without a label can pass for one whose erasure was interrupted.
const formerSpareLabel = "keycustodian device"

// isSharedSpare reports whether the command is to configure a spare that was prepared earlier, perhaps on another node,
// and whose three files are beside the configuration.
func (b *blankCmd) isSharedSpare(card DeviceSummary) bool {
	if b.role != roleScratch || b.nodeConfig == "" || b.configuredRole(card.Serial) != "" {
		return false
	}
	return card.Label == node.ScratchLabel && exists(b.cardFile(card.Serial, ".so-pin")) && b.isEnrolledAndEmpty(card)
}

// configureSharedSpare lets the node read the spare's files, and sets scratch. It does not change the card.
func (b *blankCmd) configureSharedSpare(serial string) error {
	for _, extension := range []string{".pin", ".so-pin"} {
		if err := b.chownToNode(b.cardFile(serial, extension)); err != nil {
			return err
		}
	}
	record, err := enrol.Load(b.recordPath)
	if err != nil {
		return err
	}
	return b.storeResult(record)
}

// usesSpareSOPINFile reports whether the SO-PIN's source is the file from which the node reads that of its spare.
func (b *blankCmd) usesSpareSOPINFile(serial string) bool {
	own, ownErr := os.Stat(b.cardFile(serial, ".so-pin"))
	source, sourceErr := os.Stat(strings.TrimPrefix(b.soPINSource, "file:"))
	return ownErr == nil && sourceErr == nil && os.SameFile(own, source)
}

// replaceSpareSOPIN gives a used card that becomes a spare a new SO-PIN, stores it beside the card's other files, and
// returns it. The node reads that file for every test, so it must not contain oldSOPIN, which belongs on a removable
// disk and which a card in use may have too. The card must have accepted oldSOPIN, because the file is overwritten.
// The caller must wipe the result, even after an error.
func (b *blankCmd) replaceSpareSOPIN(
	ctx context.Context, token hsm.Token, serial string, oldSOPIN *hsm.Secret,
) (_ *hsm.Secret, err error) {
	path, newSOPIN := b.cardFile(serial, ".so-pin"), secret.Take(generateSOPIN())
	newSOPIN.With(func(p []byte) { err = atomicfile.Write(path, p, 0o600) })
	if err != nil {
		return newSOPIN, fmt.Errorf("cannot store the SO-PIN: %w", err)
	}
	change := func() error { return localdevice.ChangeSOPIN(ctx, token, oldSOPIN, newSOPIN) }
	if err := b.sendGuardedStrict(ctx, serial, soPIN, oldSOPIN, change); err != nil {
		return newSOPIN, b.withSpareSOPINHint(serial, err)
	}
	b.App.Infof("card %s has a new SO-PIN, which is in %s: it no longer needs --so-pin-source", serial, path)
	return newSOPIN, b.recordPINChange(ctx, serial, soPIN, oldSOPIN, newSOPIN)
}

// withSpareSOPINHint adds a hint to err, an error after which the card may have the result of
// [blankCmd.replaceSpareSOPIN] instead of the SO-PIN in --so-pin-source.
func (b *blankCmd) withSpareSOPINHint(serial string, err error) error {
	return cli.WithHint("the card may already have the new SO-PIN in "+b.cardFile(serial, ".so-pin")+
		": repeat the command without --so-pin-source", err)
}

// spareSOPINSource returns the source of the card's current SO-PIN if the card is a spare of this node that is to
// become its device, and "" otherwise.
func (b *blankCmd) spareSOPINSource(card DeviceSummary) string {
	// Any other label means that the card has been put to another use, and no longer has the spare's SO-PIN.
	hasSpareLabel := card.Label == node.ScratchLabel || card.Label == formerSpareLabel || card.Label == ""
	if b.role != roleDevice || card.State == string(hsm.Blank) || !hasSpareLabel {
		return ""
	}
	if b.configuredRole(card.Serial) == roleScratch {
		_, query, _ := strings.Cut(b.configured[roleScratch], "?")
		values, _ := url.ParseQuery(query) // it returns the parameters that are valid
		return values.Get("so-pin-source")
	}
	if path := b.roleFile(roleScratch, card.Serial, ".so-pin"); exists(path) {
		return "file:" + path
	}
	return ""
}

// convertSpare erases a spare, gives it the new PINs in options, and removes it from the node's configuration. After
// that, the card is like any used card whose SO-PIN is in --so-pin-source.
//
// The label changes before the SO-PIN does. Otherwise an interruption would leave a card that the other nodes take for
// their spare, and on which they would use up tries of the SO-PIN.
func (b *blankCmd) convertSpare(
	ctx context.Context, token hsm.Token, card DeviceSummary, oldSource string, options hsm.InitOptions,
) error {
	newSOPIN := options.SOPIN
	oldSOPIN, err := b.readPIN(ctx, oldSource, nil /* fallback */, "SO-PIN of the spare")
	if err != nil {
		return err
	}
	defer oldSOPIN.Wipe()
	if oldSOPIN.Equal(newSOPIN) {
		return cli.WithHint("name a new file in --so-pin-source, and the command generates an SO-PIN",
			errors.New("the spare requires a new SO-PIN, because the nodes that share it store the current one"))
	}

	options.SOPIN = oldSOPIN
	if err := b.initialise(ctx, token, card.Kind, card.Serial, false /* blank */, options); err != nil {
		if card.Label == formerSpareLabel {
			return cli.WithHint("an interrupted run may have changed the SO-PIN: if so, remove the card's scratch "+
				"setting and its files scratch-"+card.Serial+".*, and repeat the command", err)
		}
		return b.WithHint(err)
	}
	change := func() error { return localdevice.ChangeSOPIN(ctx, token, oldSOPIN, newSOPIN) }
	if err := b.sendGuardedStrict(ctx, card.Serial, soPIN, oldSOPIN, change); err != nil {
		return b.withResumeHint(err)
	}
	if err := b.forgetSpare(card.Serial); err != nil {
		return err
	}
	b.App.Infof("card %s has new PINs, and is no longer a spare: on each node that used it, prepare another spare "+
		"or set scratch: memory (docs/tasks/smartcard-hsm.md#the-scratch-device)", card.Serial)
	return b.recordPINChange(ctx, card.Serial, soPIN, oldSOPIN, newSOPIN)
}

// forgetSpare removes the scratch setting if it names the card, and deletes the files that the card had as a spare.
func (b *blankCmd) forgetSpare(serial string) error {
	if b.configuredRole(serial) == roleScratch {
		content, err := settings.FileWithSetting(b.nodeConfig, roleScratch, "")
		if err != nil {
			return err
		}
		if err := atomicfile.Write(b.nodeConfig, content, 0o640); err != nil {
			return err
		}
	}
	for _, extension := range []string{".so-pin", ".pin", ".json"} {
		if err := os.Remove(b.roleFile(roleScratch, serial, extension)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// spareHint returns the next step for someone who has plugged in a spare where a blank card was expected.
func (b *blankCmd) spareHint(serial string) string {
	if b.role == roleDevice {
		return "plug in a blank card, or make the spare this node's device: add --device " + cardURIPrefix + serial
	}
	return fmt.Sprintf("to share the spare, copy its three files scratch-%s.* from the node that prepared it to %s, "+
		"and repeat the command", serial, b.dir)
}
