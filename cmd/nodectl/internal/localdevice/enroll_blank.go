package localdevice

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/node"
)

// The values of --blank. Each is the name of the node's setting that receives the card's URI.
const (
	roleDevice  = "device"
	roleScratch = "scratch"
)

const cardURIPrefix = "smartcard-hsm:serial="

// blankCmd holds the state of "nodectl device enroll --blank", which prepares a card for a node.
//
// There is no record of completed steps. Their order lets a repeated command recognise an interrupted one:
//
//  1. The PINs are stored, so that the card never has a PIN that was lost in a crash.
//  2. The card is initialised, tested with a throw-away DKEK, and initialised again.
//  3. The enrolment is written. A card that has a PIN file but no enrolment is therefore unfinished.
//  4. The URI is written to the configuration, which never names a card that is not ready.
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
		return b.printResult(drivers.Redact(b.configured[b.role]))
	}
	if err := b.prepareCard(ctx, token, card, wanted); err != nil {
		return err
	}
	return b.printResult(b.nodeURI())
}

func (b *blankCmd) checkFlags() error {
	uri := b.cfg.Device
	switch {
	case b.role != roleDevice && b.role != roleScratch:
		return cli.UsageErrorf("--blank must have no value, or be --blank=scratch")
	case b.scratch || b.reportFile != "":
		return cli.UsageErrorf(
			"--blank cannot be used with --scratch or --report: for a scratch card, pass --blank=scratch")
	case (b.configPath == "") == (b.recordPath == ""):
		return cli.UsageErrorf("--blank requires either the node's --config FILE, or --out FILE for the enrolment")
	case uri != "" && !strings.HasPrefix(uri, cardURIPrefix):
		return cli.WithHint(
			"for a PKCS#11 token, see docs/tasks/pkcs11-token.md; a software device needs no preparation",
			cli.UsageErrorf("--blank requires a card, with a URI of the form %sSERIAL", cardURIPrefix))
	case b.PIN != "" || strings.Contains(uri, "pin-source=") || strings.Contains(uri, "enrolment="):
		return cli.UsageErrorf("--blank creates the PIN and the enrolment: " +
			"omit --pin-source, and the URI's pin-source, so-pin-source and enrolment")
	case b.role == roleDevice && b.soPINSource == "":
		return cli.WithHint("name a new file on a removable disk, as in --so-pin-source file:/media/usb/node-a.so-pin",
			cli.UsageErrorf("--blank requires --so-pin-source, because the SO-PIN must be stored away from the node"))
	case b.role == roleScratch && b.soPINSource != "" && !strings.HasPrefix(b.soPINSource, "file:"):
		return cli.UsageErrorf("--so-pin-source of a scratch card must be file:PATH, because the node reads it")
	}
	return nil
}

// findCard returns the serial number of the only card that is blank or that an interrupted run has left. It prefers a
// card that is already prepared, so that a repeated command does not go on to a blank card meant for the other role.
func (b *blankCmd) findCard(ctx context.Context) (string, error) {
	readers, err := b.host.Readers(ctx)
	if err != nil {
		return "", cli.WithHint(readerHint(err), err)
	}
	var candidates []string
	for _, reader := range readers {
		if reader.Card != SmartCardHSM {
			continue
		}
		card, err := b.inspectReader(ctx, reader)
		switch {
		case err != nil:
			b.App.Infof("skipped the card in %s: %v", reader.Name, err)
		case b.isPrepared(card):
			return card.Serial, nil
		case b.configuredRole(card.Serial) == "" && (card.State == string(hsm.Blank) || b.isUnfinished(card)):
			candidates = append(candidates, card.Serial)
		default:
			b.App.Infof("skipped %s%s, which is not blank or is already configured", cardURIPrefix, card.Serial)
		}
	}
	switch len(candidates) {
	case 0:
		return "", cli.WithHint("plug in a blank card, or run nodectl device doctor if it is not detected. "+
			"To erase a used card, add --device "+cardURIPrefix+"SERIAL", errors.New("no blank card was found"))
	case 1:
		return candidates[0], nil
	}
	const flag = "--device " + cardURIPrefix
	return "", cli.WithHint("choose one: add "+flag+strings.Join(candidates, " or "+flag),
		fmt.Errorf("%d blank or unfinished cards were found", len(candidates)))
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

// isEmpty reports whether the card is initialised, and has neither a DKEK nor objects.
func isEmpty(card DeviceSummary) bool {
	return card.State == string(hsm.SharesMissing) && card.Objects != nil && len(card.Objects) == 0
}

// isEnrolled reports whether the card's enrolment exists and matches its firmware.
func (b *blankCmd) isEnrolled(card DeviceSummary) bool {
	record, err := enrol.Load(b.enrolmentPath(card.Serial))
	return err == nil && record.Check(hsm.Info{Kind: card.Kind, Serial: card.Serial, Firmware: card.Firmware}) == nil
}

// isUnfinished reports whether a previous run may have been interrupted while it prepared the card for this role.
func (b *blankCmd) isUnfinished(card DeviceSummary) bool {
	return exists(b.cardFile(card.Serial, ".pin")) && (isEmpty(card) || !b.isEnrolled(card))
}

// isPrepared reports whether a previous run has completed every step, and no node has loaded a DKEK since.
func (b *blankCmd) isPrepared(card DeviceSummary) bool {
	hasFiles := exists(b.cardFile(card.Serial, ".pin")) && b.isEnrolled(card)
	return hasFiles && isEmpty(card) && b.configuredRole(card.Serial) == b.role
}

// prepareCard performs the steps that [blankCmd] lists.
func (b *blankCmd) prepareCard(ctx context.Context, token hsm.Token, card DeviceSummary, wanted []hsm.KeyType) error {
	if err := b.checkCanStore(card.Serial); err != nil {
		return err
	}
	blank := card.State == string(hsm.Blank)
	if !blank {
		if err := b.confirmUsedCard(ctx, token, card); err != nil {
			return err
		}
	}
	if err := b.storePINs(); err != nil {
		return err
	}
	options, err := b.preparePINs(ctx, token, card.Serial, blank)
	defer options.PIN.Wipe()
	defer options.SOPIN.Wipe()
	if err != nil {
		return err
	}
	if err := b.initialise(ctx, token, card.Kind, card.Serial, blank, options); errors.Is(err, hsm.ErrDefaultPIN) {
		return cli.WithHint(b.soPINHint(), err)
	} else if err != nil {
		return b.WithHint(err)
	}
	if err := b.recordPINChange(ctx, card.Serial, userPIN, nil /* oldPIN */, nil /* newPIN */); err != nil {
		return err
	}

	record, testErr := b.testWithThrowAwayDKEK(ctx, token, options.PIN, wanted)
	// Erase the throw-away DKEK even if the test has failed.
	if err := b.initialise(ctx, token, card.Kind, card.Serial, false /* blank */, options); err != nil {
		return cli.WithHint("the card may still have a throw-away DKEK: repeat the command", errors.Join(testErr, err))
	}
	if testErr != nil {
		return testErr
	}
	return b.storeResult(record)
}

// confirmUsedCard checks that the SO-PIN of an initialised card can be sent, and obtains consent to erase the card.
//
// It also prompts for an unfinished card that has a DKEK, because nothing proves that the DKEK is a throw-away one.
func (b *blankCmd) confirmUsedCard(ctx context.Context, token hsm.Token, card DeviceSummary) error {
	if path, isFile := strings.CutPrefix(b.soPINSource, "file:"); isFile && cli.IsMissingOrEmpty(path) {
		return cli.WithHint("pass the card's current SO-PIN with --so-pin-source file:PATH; "+b.soPINHint(),
			fmt.Errorf("%s %s is already initialised, and the file of its SO-PIN is missing", card.Kind, card.Serial))
	}
	if _, err := b.checkCanTryPIN(ctx, token, soPIN); err != nil {
		return err
	}
	effect := "will be wiped"
	switch {
	case b.configuredRole(card.Serial) != "":
		effect = "is named in " + b.nodeConfig + " but will be wiped"
	case b.isUnfinished(card) && isEmpty(card):
		return nil
	case b.isUnfinished(card):
		b.App.Infof("a previous run did not finish this card, and may have left a throw-away DKEK and a test key")
	}
	b.App.PrintTable(b.App.Err, card.PrintRows)
	return b.confirm(ctx, card, effect)
}

func (b *blankCmd) soPINHint() string {
	return "if the card has the vendor's default SO-PIN, first erase the card and set another: " +
		"nodectl device init --device '" + drivers.Redact(b.cfg.Device) + "' --new-so-pin-source prompt"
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
