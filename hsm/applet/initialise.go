package applet

import (
	"crypto/rand"
	"encoding/hex"
	"errors"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// The backup mode determines where the card's DKEK (device key encryption key) comes from. It
// depends on the share count in the INITIALIZE DEVICE command.
const (
	backupNone   = "none"   // no share count: no key ever leaves the card
	backupRandom = "random" // share count 0: only this card can unwrap what it wraps
	backupShares = "shares" // positive share count: the host imports the DKEK as shares
)

// A generation is the period from one initialisation of the card to the next. The emulated card
// stores its keys and PINs in a software device (Card.device). The generation's settings are encoded
// in that device's label, so they change atomically with the keys and PINs.
type generation struct {
	name    string // 8 random hexadecimal digits that identify the directory of the card's files
	options string // option bits from INITIALIZE DEVICE, as 4 hexadecimal digits
	backup  string // backup mode
}

func (g generation) String() string { return g.name + " " + g.options + " " + g.backup }

// allowsPINReset reports whether the SO-PIN may set a new user PIN, which the lowest option bit permits.
func (g generation) allowsPINReset() bool {
	options, err := hex.DecodeString(g.options)
	return err == nil && options[1]&1 != 0
}

// parseGeneration decodes a device label. On error, it also returns the settings of a blank card.
func parseGeneration(label string) (generation, error) {
	parts := strings.Split(label, " ")
	if len(parts) != 3 || len(parts[0]) != 8 || len(parts[1]) != 4 {
		return generation{name: "blank", options: "0000"}, errors.New(
			"the device label is not that of a simulated card")
	}
	return generation{parts[0], parts[1], parts[2]}, nil
}

func (c *Card) currentGeneration() (generation, hsm.Info, error) {
	info, err := c.device.Info(background)
	if err != nil {
		return generation{}, hsm.Info{}, err
	}
	gen, _ := parseGeneration(info.Label) // fails only for a blank card
	return gen, info, nil
}

// Tags of the tag-length-value fields in the data of INITIALIZE DEVICE.
const (
	tagOptions    = 0x80
	tagPIN        = 0x81
	tagSOPIN      = 0x82
	tagPINTries   = 0x91
	tagShareCount = 0x92
)

// initialise implements INITIALIZE DEVICE, which erases all keys and files. Unless the card is blank,
// the command must contain the current SO-PIN (security officer's PIN). A command without data
// erases nothing; see reportFreeMemory.
func (c *Card) initialise(cmd command) ([]byte, error) {
	switch {
	case cmd.p1 != 0 || cmd.p2 != 0: // the command's two parameter bytes, P1 and P2, are unused
		return nil, statusWrongParameters
	case len(cmd.data) == 0:
		return c.reportFreeMemory()
	}

	fields, err := cvc.Split(cmd.data)
	if err != nil {
		return nil, statusWrongData
	}
	for _, f := range fields {
		if !slices.Contains([]uint32{tagOptions, tagPIN, tagSOPIN, tagPINTries, tagShareCount}, f.Tag) {
			return nil, statusWrongData
		}
	}
	options, _ := cvc.Find(fields, tagOptions)
	pin, _ := cvc.Find(fields, tagPIN)
	soPIN, _ := cvc.Find(fields, tagSOPIN)
	tries, found := cvc.Find(fields, tagPINTries)
	if !found {
		tries = []byte{defaultPINTries}
	}
	shares, hasShareCount := cvc.Find(fields, tagShareCount)
	validTries := len(tries) == 1 && tries[0] != 0 && int(tries[0]) <= maxPINTries(len(pin))
	validShareCount := !hasShareCount || len(shares) == 1
	if len(options) != 2 || len(soPIN) != soPINSize || !validTries || !validShareCount {
		return nil, statusWrongData
	}

	next := generation{name: newGenerationName(), options: hex.EncodeToString(options), backup: backupNone}
	// Unless the host imports the shares, the device expects the single share of generateDKEK.
	settings := hsm.InitOptions{SOPIN: copyToSecret(soPIN), PIN: copyToSecret(pin), Tries: int(tries[0]), Shares: 1}
	defer settings.SOPIN.Wipe()
	defer settings.PIN.Wipe()
	if hasShareCount {
		next.backup = backupRandom
		if shares[0] > 0 {
			next.backup, settings.Shares = backupShares, int(shares[0])
		}
	}
	settings.Label = next.String()
	return nil, c.eraseAndStartGeneration(next, settings)
}

// eraseAndStartGeneration initialises the device with settings and deletes the card's files. It
// also generates the DKEK, unless the host is to import it.
func (c *Card) eraseAndStartGeneration(next generation, settings hsm.InitOptions) error {
	hadObjects := len(c.firmware.Objects())+len(c.files.contents) > 0
	if err := c.device.Initialise(background, settings); err != nil {
		var pinErr *hsm.PINError
		if errors.As(err, &pinErr) {
			return statusNotAllowed // OpenSC reports this as a wrong SO-PIN
		}
		return err
	}

	c.currentFile = 0
	if err := c.files.startGeneration(next.name); err != nil {
		return statusStorageFailure
	}
	if next.backup != backupShares {
		if err := c.generateDKEK(); err != nil {
			return err
		}
	}
	c.garbageBytes = 0
	if hadObjects && c.quirks.FreesLate {
		// A card that defers garbage collection reports full memory, although it has been initialised.
		return statusFull
	}
	return nil
}

// maxPINTries returns the highest retry limit that is allowed for a user PIN of the given length.
func maxPINTries(length int) int {
	switch length {
	case 6:
		return 3
	case 7:
		return 5
	}
	return 10
}

// generateDKEK loads a random DKEK into the card by importing a single random share.
func (c *Card) generateDKEK() error {
	share := secret.Random(hsm.ShareSize)
	defer share.Wipe()
	_, err := c.firmware.ImportShare(background, share)
	return err
}

func newGenerationName() string {
	var b [4]byte
	rand.Read(b[:])
	return hex.EncodeToString(b[:])
}

// copyToSecret returns a copy of b as a secret, which the caller must wipe.
func copyToSecret(b []byte) *hsm.Secret { return hsm.NewSecret(append([]byte(nil), b...)) }

// manageDKEK imports a DKEK share if the command has data. With Quirks.ClearsDKEK, P1 = 04 clears
// the DKEK instead. The response holds the total number of shares, the number still missing, and
// the key check value (KCV), which is zero unless the user is logged in.
func (c *Card) manageDKEK(cmd command) ([]byte, error) {
	clears := c.quirks.ClearsDKEK && cmd.p1 == 0x04 && len(cmd.data) == 0
	if (cmd.p1 != 0 && !clears) || cmd.p2 != 0 {
		return nil, statusWrongParameters
	}
	gen, info, err := c.currentGeneration()
	switch {
	case err != nil:
		return nil, err
	case info.State == hsm.Blank:
		return nil, statusNotFound
	case gen.backup == backupNone && c.firmwareMajor >= 4: // firmware 4.0 changed the status for this case
		return nil, statusWrongParameters
	case gen.backup == backupNone: // OpenSC understands this as "not initialized for key shares"
		return nil, statusUnknownInstruction
	case len(cmd.data) != 0 && len(cmd.data) != hsm.ShareSize:
		return nil, statusWrongLength
	case (len(cmd.data) != 0 || clears) && gen.backup == backupRandom:
		return nil, statusNotAllowed // the host cannot change a DKEK that the card generated
	case clears:
		if err := c.firmware.ClearDKEK(); err != nil {
			return nil, err
		}
	}

	var state hsm.DKEKStatus
	if len(cmd.data) == 0 {
		state, err = c.firmware.DKEK()
	} else {
		share := copyToSecret(cmd.data)
		defer share.Wipe()
		state, err = c.firmware.ImportShare(background, share)
	}
	if err != nil {
		return nil, err
	}

	if gen.backup == backupRandom {
		state.Shares = 0 // hide the share that generateDKEK imported
	}
	if !info.LoggedIn {
		state.KCV = hsm.KCV{}
	}
	return append([]byte{byte(state.Shares), byte(state.Missing)}, state.KCV[:]...), nil
}
