package devicecmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node"
)

// The values of --blank. Each is the name of the node's setting that receives the card's URI.
const (
	roleDevice  = "device"
	roleScratch = "scratch"
)

const cardURIPrefix = "smartcard-hsm:serial="

// Placeholder starts each value that the user must replace in the commands that nodectl node commands prints.
const Placeholder = "FILL-IN"

// blankCmd holds the state of "nodectl device enroll --blank", which prepares a card for a node.
//
// An interrupted run is repeated from the start, with its card treated like any used one. The order of the steps makes
// that safe:
//
//  1. The PINs are stored, so that the card never has a PIN that was lost in a crash.
//  2. The card is initialised, tested with a throw-away DKEK, and initialised again.
//  3. The enrolment is written, and then the URI, so that the configuration never names a card that is not ready.
type blankCmd struct {
	*enrollCmd
	nodeConfig string            // the absolute path of --config, or "" without that flag
	configured map[string]string // the settings in that file, by name
	dir        string            // the absolute path of the directory for the card's files
}

// enrolBlank prepares a card, testing the wanted key types, and prints the result.
func (e *enrollCmd) enrolBlank(ctx context.Context, wanted []hsm.KeyType) error {
	b := &blankCmd{enrollCmd: e}
	if err := b.checkFlags(); err != nil {
		return err
	}
	if err := b.readNodeConfig(ctx); err != nil {
		return err
	}
	if b.cfg.Device == "" {
		serial, err := b.findCard(ctx)
		if err != nil {
			return err
		}
		b.cfg.Device = cardURIPrefix + serial
	}
	token, err := b.Open(ctx)
	if err != nil {
		return err
	}
	defer token.Close()
	card, err := Inspect(ctx, token)
	if err != nil {
		return b.WithHint(err)
	}

	b.recordPath, b.PIN = b.enrolmentPath(card.Serial), "file:"+b.cardFile(card.Serial, ".pin")
	if b.role == roleScratch {
		b.options.Label = node.ScratchLabel
		if b.soPINSource == "" {
			b.soPINSource = "file:" + b.cardFile(card.Serial, ".so-pin")
		}
	}
	if b.isPrepared(card) {
		b.App.Infof("%s %s is already prepared, so nothing was changed; to prepare another card, pass --device",
			card.Kind, card.Serial)
		if err := b.checkPINFiles(ctx, card); err != nil {
			return err
		}
		return b.printResult(drivers.Redact(b.configured[b.role]))
	}
	if b.isSharedSpare(card) {
		err = b.configureSharedSpare(card.Serial)
	} else {
		err = b.prepareCard(ctx, token, card, wanted)
	}
	if errors.Is(err, context.Canceled) {
		return b.withResumeHint(err)
	} else if err != nil {
		return err
	}
	return b.printResult(b.nodeURI(card.Serial))
}

func (b *blankCmd) checkFlags() error {
	uri := b.cfg.Device
	switch {
	case b.role != roleDevice && b.role != roleScratch:
		return usage.Errorf("--blank must have no value, or be --blank=scratch")
	case b.scratch || b.reportFile != "":
		return usage.Errorf(
			"--blank cannot be used with --scratch or --report: for a scratch card, pass --blank=scratch")
	case (b.configPath == "") == (b.recordPath == ""):
		return usage.Errorf("--blank requires either the node's --config FILE, or --out FILE for the enrolment")
	case strings.Contains(uri, Placeholder):
		return cli.WithHint("nodectl device list --local shows the cards' serial numbers",
			usage.Errorf("replace the placeholder %s in --device", Placeholder))
	case uri != "" && !strings.HasPrefix(uri, cardURIPrefix):
		return cli.WithHint(
			"for a PKCS#11 token, see docs/tasks/pkcs11-token.md; a software device needs no preparation",
			usage.Errorf("--blank requires a card, with a URI of the form %sSERIAL", cardURIPrefix))
	case b.PIN != "" || strings.Contains(uri, "pin-source=") || strings.Contains(uri, "enrolment="):
		return usage.Errorf("--blank creates the PIN and the enrolment: " +
			"omit --pin-source, and the URI's pin-source, so-pin-source and enrolment")
	case b.role == roleDevice && b.soPINSource == "":
		return cli.WithHint("name a new file on a removable disk, as in --so-pin-source file:/media/usb/node-a.so-pin",
			usage.Errorf("--blank requires --so-pin-source, because the SO-PIN must be stored away from the node"))
	case b.role == roleScratch && b.soPINSource != "" && !strings.HasPrefix(b.soPINSource, "file:"):
		return usage.Errorf("--so-pin-source of a scratch card must be file:PATH, because the node reads it")
	}
	return nil
}

// findCard returns the serial number of the only blank card. It prefers a card that is already prepared, so that a
// repeated command does not go on to a blank card meant for the other role.
func (b *blankCmd) findCard(ctx context.Context) (string, error) {
	readers, err := b.host.Readers(ctx)
	if err != nil {
		return "", cli.WithHint(readerHint(err), err)
	}
	var candidates []string
	var spare string
	mayHaveDevice := false // a card that cannot be inspected may be the device, in use by the node
	for _, reader := range readers {
		if reader.Card != SmartCardHSM {
			continue
		}
		card, err := b.inspectReader(ctx, reader)
		mayHaveDevice = mayHaveDevice || err != nil || b.configuredRole(card.Serial) == roleDevice
		switch {
		case err != nil:
			b.App.Infof("skipped the card in %s: %v", reader.Name, err)
		case b.isPrepared(card) || b.isSharedSpare(card):
			return card.Serial, nil
		case b.configuredRole(card.Serial) == "" && card.State == string(hsm.Blank):
			candidates = append(candidates, card.Serial)
		default:
			b.App.Infof("skipped %s%s, which is not blank or is already configured", cardURIPrefix, card.Serial)
			if card.Label == node.ScratchLabel && b.configuredRole(card.Serial) != b.role {
				spare = card.Serial
			}
		}
	}
	const flag = "--device " + cardURIPrefix
	choices := flag + strings.Join(candidates, " or "+flag)
	replacesCard := b.role == roleDevice && strings.HasPrefix(b.configured[roleDevice], cardURIPrefix)
	switch {
	case len(candidates) == 0 && spare != "":
		return "", cli.WithHint(b.spareHint(spare), errors.New("no blank card was found, only a spare"))
	case len(candidates) == 0:
		return "", cli.WithHint("plug in a blank card, or run nodectl device doctor if it is not detected. "+
			"To erase a used or unfinished card, add "+flag+"SERIAL", errors.New("no blank card was found"))
	case replacesCard && mayHaveDevice:
		return "", cli.WithHint("for a scratch card, pass --blank=scratch and omit --so-pin-source; "+
			"to replace the device, add "+choices,
			fmt.Errorf("the device in %s is a card that may still be plugged in", b.nodeConfig))
	case len(candidates) > 1:
		return "", cli.WithHint("choose one: add "+choices, fmt.Errorf("%d blank cards were found", len(candidates)))
	}
	return candidates[0], nil
}

// inspectReader describes the card in a reader. It sends no PIN.
func (b *blankCmd) inspectReader(ctx context.Context, reader Reader) (DeviceSummary, error) {
	if reader.Why != "" { // for example, a node is using the card
		return DeviceSummary{}, errors.New(reader.Why)
	}
	local := Local{App: b.App, cfg: settings.Config{Device: cardURIPrefix + reader.Serial}, forEnrolment: true}
	token, err := local.Open(ctx)
	if err != nil {
		return DeviceSummary{}, err
	}
	defer token.Close()
	return Inspect(ctx, token)
}

// configuredRole returns the name of the node's setting that names the card, or "" if none does.
func (b *blankCmd) configuredRole(serial string) string {
	for _, role := range []string{roleDevice, roleScratch} {
		if base, _, _ := strings.Cut(b.configured[role], "?"); base == cardURIPrefix+serial {
			return role
		}
	}
	return ""
}

// isPrepared reports whether a previous run has completed every step, and no node has loaded a DKEK since.
func (b *blankCmd) isPrepared(card DeviceSummary) bool {
	return b.configuredRole(card.Serial) == b.role && b.isEnrolledAndEmpty(card)
}

// isEnrolledAndEmpty reports whether the card's enrolment and PIN are stored, and the card has no DKEK and no objects.
func (b *blankCmd) isEnrolledAndEmpty(card DeviceSummary) bool {
	record, err := enrol.Load(b.enrolmentPath(card.Serial))
	if err != nil || record.Check(hsm.Info{Kind: card.Kind, Serial: card.Serial, Firmware: card.Firmware}) != nil {
		return false
	}
	isEmpty := card.State == string(hsm.SharesMissing) && card.Objects != nil && len(card.Objects) == 0
	return isEmpty && exists(b.cardFile(card.Serial, ".pin"))
}

// prepareCard performs the steps that [blankCmd] lists.
func (b *blankCmd) prepareCard(ctx context.Context, token hsm.Token, card DeviceSummary, wanted []hsm.KeyType) error {
	spareSource := b.spareSOPINSource(card)
	isSpare := spareSource != ""
	if err := b.checkCanStore(card.Serial, isSpare); err != nil {
		return err
	}
	blank := card.State == string(hsm.Blank)
	if b.role == roleDevice && (card.Label == node.ScratchLabel || card.Label == formerSpareLabel || isSpare) {
		b.options.Label = formerSpareLabel
	}
	if b.role == roleDevice && card.Label == node.ScratchLabel && !isSpare {
		return cli.WithHint(
			fmt.Sprintf("to give it a new one, first copy that node's file scratch-%s.so-pin to %s", card.Serial, b.dir),
			errors.New("the card is another node's spare, and would retain the SO-PIN that is stored there"))
	}
	// The node stores a spare's SO-PIN on its disk, so it must not be one that another card may have too.
	if b.role == roleScratch && blank && b.soPINSource != "file:"+b.cardFile(card.Serial, ".so-pin") {
		return usage.Errorf("a blank spare gets its own SO-PIN: omit --so-pin-source")
	}
	if !blank && !isSpare { // the file of a spare's new SO-PIN need not exist yet
		if err := b.checkPINFiles(ctx, card); err != nil {
			return err
		}
	}
	if err := b.checkNewSOPINPath(); err != nil {
		return err
	}
	if !blank {
		if err := b.confirmUsedCard(ctx, token, card); err != nil {
			return err
		}
	}
	if err := b.storePINs(); err != nil {
		return err
	}
	options, err := b.preparePINs(ctx, token, card.Serial, blank || isSpare)
	defer options.PIN.Wipe()
	defer options.SOPIN.Wipe()
	if err != nil {
		return err
	}
	if isSpare {
		if err := b.convertSpare(ctx, token, card, spareSource, options); err != nil {
			return err
		}
	}
	needsNewSOPIN := b.role == roleScratch && !b.usesSpareSOPINFile(card.Serial)
	switch err := b.initialise(ctx, token, card.Kind, card.Serial, blank, options); {
	case errors.Is(err, hsm.ErrDefaultPIN):
		return cli.WithHint("if the card has the vendor's default SO-PIN, first erase the card and set another: "+
			"nodectl device init --device "+b.quotedURI()+" --new-so-pin-source prompt", err)
	case err != nil && needsNewSOPIN && exists(b.cardFile(card.Serial, ".so-pin")):
		return b.withSpareSOPINHint(card.Serial, err)
	case err != nil:
		return b.WithHint(err)
	}
	if err := b.recordPINChange(ctx, card.Serial, userPIN, nil /* oldPIN */, nil /* newPIN */); err != nil {
		return err
	}
	if needsNewSOPIN {
		options.SOPIN, err = b.replaceSpareSOPIN(ctx, token, card.Serial, options.SOPIN)
		defer options.SOPIN.Wipe()
		if err != nil {
			return err
		}
	}
	if b.role == roleScratch {
		if err := b.chownToNode(b.cardFile(card.Serial, ".so-pin")); err != nil {
			return err
		}
	}

	record, testErr := b.testWithThrowAwayDKEK(ctx, token, options.PIN, wanted)
	// Erase the throw-away DKEK even if the test has failed.
	if err := b.initialise(ctx, token, card.Kind, card.Serial, false /* blank */, options); err != nil {
		return b.withResumeHint(cmp.Or(testErr, err))
	}
	if testErr != nil {
		return testErr
	}
	return b.storeResult(record)
}

func (b *blankCmd) withResumeHint(err error) error {
	return cli.WithHint("the card is not ready: repeat the command with --device "+b.quotedURI(), err)
}

// quotedURI returns the card's URI, without secrets, as one word for a shell.
func (b *blankCmd) quotedURI() string { return words.ShellQuote(drivers.Redact(b.cfg.Device)) }

// confirmUsedCard checks that the SO-PIN of an initialised card can be sent, and obtains consent to erase the card.
func (b *blankCmd) confirmUsedCard(ctx context.Context, token hsm.Token, card DeviceSummary) error {
	if _, err := b.checkCanTryPIN(ctx, token, soPIN); err != nil {
		return err
	}
	effect := "will be wiped"
	if b.configuredRole(card.Serial) != "" {
		effect = "is named in " + b.nodeConfig + " but will be wiped"
	}
	b.App.PrintTable(b.App.Err, card.PrintRows)
	return b.confirm(ctx, card, effect)
}

// testWithThrowAwayDKEK loads a random DKEK into the newly initialised card, and returns the card's enrolment record.
func (b *blankCmd) testWithThrowAwayDKEK(
	ctx context.Context, token hsm.Token, pin *hsm.Secret, wanted []hsm.KeyType,
) (enrol.Record, error) {
	defer func() { b.scratchDKEK.Wipe() }()
	if err := token.Login(ctx, pin); err != nil {
		return enrol.Record{}, b.WithHint(err)
	}
	if err := b.ensureDKEK(ctx, token); err != nil {
		return enrol.Record{}, err
	}
	return b.runTests(ctx, token, wanted)
}
