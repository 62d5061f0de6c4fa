package applet

import (
	"crypto/rand"

	"github.com/keycustodian/keycustodian/hsm"
)

// PIN references, which select a PIN in a command's second parameter byte (P2). The SO-PIN is the security
// officer's PIN, which initialises the card and resets the user PIN.
const (
	userPIN = 0x81
	soPIN   = 0x88
)

// verify implements VERIFY, which logs the user in or checks the SO-PIN. Without data, it only
// reports the PIN's status.
func (c *Card) verify(cmd command) ([]byte, error) {
	if cmd.p1 != 0 {
		return nil, statusWrongParameters
	}
	if cmd.p2 != userPIN && cmd.p2 != soPIN {
		return nil, statusNotFound
	}
	if len(cmd.data) == 0 {
		return nil, c.pinStatus(cmd.p2)
	}

	pin := copyToSecret(cmd.data)
	defer pin.Wipe()
	if cmd.p2 == soPIN {
		if len(cmd.data) != soPINSize {
			return nil, statusWrongLength
		}
		return nil, c.firmware.CheckSOPIN(background, pin)
	}
	return nil, c.device.Login(background, pin)
}

// pinStatus returns a status word that reports whether a PIN is unset, verified or blocked, or
// else how many tries remain. Status words implement error, so even statusOK is a non-nil result.
func (c *Card) pinStatus(reference byte) error {
	info, err := c.device.Info(background)
	if err != nil {
		return err
	}
	tries, err := c.device.Tries(background)
	if err != nil {
		return err
	}

	left := tries.User
	if reference == soPIN {
		left = tries.SO
	}
	switch {
	case info.State == hsm.Blank && reference == userPIN && c.firmwareMajor < 2:
		return statusInvalid // how firmware before 2.0 reports an unset PIN
	case info.State == hsm.Blank:
		return statusNotFound
	case reference == userPIN && info.LoggedIn:
		return statusOK
	case left == 0:
		return statusBlocked
	}
	return statusTriesLeft | status(left) // 0x63Cn, where n is the number of tries left
}

// changeReference implements CHANGE REFERENCE DATA, which changes a PIN. The data is the old PIN
// followed by the new one, without a separator.
func (c *Card) changeReference(cmd command) ([]byte, error) {
	if cmd.p1 != 0 {
		return nil, statusWrongParameters
	}
	switch cmd.p2 {
	case userPIN:
		// User PINs vary in length, so only the firmware can find where the old one ends.
		oldAndNew := copyToSecret(cmd.data)
		defer oldAndNew.Wipe()
		return nil, c.firmware.ChangePIN(background, oldAndNew)
	case soPIN:
		if len(cmd.data) != 2*soPINSize {
			return nil, statusWrongLength
		}
		old, new := copyToSecret(cmd.data[:soPINSize]), copyToSecret(cmd.data[soPINSize:])
		defer old.Wipe()
		defer new.Wipe()
		return nil, c.firmware.ChangeSOPIN(background, old, new)
	}
	return nil, statusNotFound
}

// resetRetry implements RESET RETRY COUNTER, which unblocks and replaces the user PIN. The data is
// the SO-PIN followed by the new PIN. The card must have been initialised to allow this.
func (c *Card) resetRetry(cmd command) ([]byte, error) {
	gen, info, err := c.currentGeneration() // gen holds the options from the card's last initialisation
	switch {
	case err != nil:
		return nil, err
	case cmd.p1 != 0:
		return nil, statusWrongParameters
	case cmd.p2 != userPIN || info.State == hsm.Blank:
		return nil, statusNotFound
	case !gen.allowsPINReset():
		return nil, statusNotAllowed
	case len(cmd.data) < soPINSize:
		return nil, statusWrongLength
	}

	officerPIN, newPIN := copyToSecret(cmd.data[:soPINSize]), copyToSecret(cmd.data[soPINSize:])
	defer officerPIN.Wipe()
	defer newPIN.Wipe()
	return nil, c.device.UnblockPIN(background, officerPIN, newPIN)
}

// challenge implements GET CHALLENGE, which returns the requested number of random bytes.
func (c *Card) challenge(cmd command) ([]byte, error) {
	switch {
	case cmd.p1 != 0 || cmd.p2 != 0:
		return nil, statusWrongParameters
	case len(cmd.data) != 0 || cmd.expectedLength == 0 || cmd.expectedLength > maxRandom:
		return nil, statusWrongLength
	}
	out := make([]byte, cmd.expectedLength)
	rand.Read(out)
	return out, nil
}
