package soft

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/rsa"
	"math/big"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// Firmware exposes operations that a card's firmware supports but [hsm.Device] does not. The card
// emulator in hsm/applet implements its commands with them. Except where noted, the methods enforce the
// same rules for PINs, shares and slots as those of [Device], and return the same errors. They are safe
// for concurrent use.
type Firmware struct{ d *Device }

// Firmware returns the device's low-level interface. Like the Device itself, it reveals no private key,
// PIN, share or DKEK.
func (d *Device) Firmware() Firmware { return Firmware{d} }

// Logout ends the login, as a card does when it is reset or its applet is selected.
func (f Firmware) Logout() { f.d.setLoggedIn(false) }

// Object returns the description of the key in a slot, or false if the slot is empty or its public key
// cannot be parsed. It does not require a login.
func (f Firmware) Object(slot hsm.Slot) (hsm.Object, bool) {
	f.d.mu.RLock()
	defer f.d.mu.RUnlock()
	e := f.d.entries.Get(slot)
	if e == nil {
		return hsm.Object{}, false
	}
	object, err := f.d.metadata.record(e.metadata).object()
	return object, err == nil
}

// Objects lists all keys in slot order. It does not require a login.
func (f Firmware) Objects() []hsm.Object {
	f.d.mu.RLock()
	defer f.d.mu.RUnlock()
	// Decoding cannot fail for records that this package wrote.
	objects, _ := f.d.decodeObjects(f.d.metadata, f.d.spansLocked())
	return objects
}

// ImportShare is like [Device.ImportShare] but, as on a card, does not require a login.
func (f Firmware) ImportShare(ctx context.Context, share *hsm.Secret) (hsm.DKEKStatus, error) {
	return f.d.importShare(ctx, share, f.d.checkInitialisedLocked)
}

// ClearDKEK resets the DKEK, so that all shares are missing again, and retains the keys. It requires a login.
func (f Firmware) ClearDKEK() error {
	const op = "clear DKEK"
	f.d.stateChangeMu.Lock()
	defer f.d.stateChangeMu.Unlock()
	f.d.mu.RLock()
	s, err := f.d.state, f.d.checkLoggedInLocked(op)
	f.d.mu.RUnlock()
	if err != nil {
		return err
	}
	s.dkek, s.missingShares = secret.New(hsm.ShareSize), s.shares
	return f.d.persistState(op, s)
}

// DKEK is like [Device.DKEK] but does not require a login.
func (f Firmware) DKEK() (hsm.DKEKStatus, error) {
	f.d.mu.RLock()
	defer f.d.mu.RUnlock()
	if err := f.d.checkInitialisedLocked("DKEK"); err != nil {
		return hsm.DKEKStatus{}, err
	}
	return f.d.state.dkekStatus(), nil
}

// CheckSOPIN verifies the SO-PIN. A wrong SO-PIN permanently consumes one try.
func (f Firmware) CheckSOPIN(ctx context.Context, soPIN *hsm.Secret) error {
	return f.updateWithSOPIN(ctx, "check SO-PIN", soPIN, func(s state) state { return s })
}

// ChangeSOPIN replaces the SO-PIN. A wrong old SO-PIN permanently consumes one try.
func (f Firmware) ChangeSOPIN(ctx context.Context, old, new *hsm.Secret) error {
	const op = "change SO-PIN"
	decoded := hsm.SOPINBytes(new)
	if decoded == nil {
		return f.d.soPINFormatError(op)
	}
	defer decoded.Wipe()
	return f.updateWithSOPIN(ctx, op, old, func(s state) state {
		s.soPINHash = s.hashPIN(soPINDomain, decoded)
		return s
	})
}

// updateWithSOPIN verifies soPIN and then persists the state that change returns.
//
// attemptSOPIN deducts one try in the device's file before it compares the SO-PIN. On success it returns the
// state with the original counter. Persisting that state refunds the try, so the write is needed even if change
// modifies nothing.
func (f Firmware) updateWithSOPIN(ctx context.Context, op string, soPIN *hsm.Secret, change func(state) state) error {
	f.d.stateChangeMu.Lock()
	defer f.d.stateChangeMu.Unlock()
	s, err := f.d.initialisedState(ctx, op)
	if err != nil {
		return err
	}
	if s, err = f.d.attemptSOPIN(op, s, soPIN); err != nil {
		return err
	}
	return f.d.persistState(op, change(s))
}

// ChangePIN replaces the user PIN. As in the card's command, oldAndNew is the old PIN followed by the new
// one, without a separator. The device stores only a hash of the old PIN and does not know its length, so
// ChangePIN tests every split at which both parts have a valid length. These tests together count as one
// try, which is persisted before the first comparison.
func (f Firmware) ChangePIN(ctx context.Context, oldAndNew *hsm.Secret) error {
	const op = "change PIN"
	f.d.stateChangeMu.Lock()
	defer f.d.stateChangeMu.Unlock()
	s, err := f.d.initialisedState(ctx, op)
	if err != nil {
		return err
	}

	totalLen := oldAndNew.Len()
	validLength := totalLen >= 2*hsm.MinPIN && totalLen <= 2*f.d.maxPIN
	minOldLen, maxOldLen := max(hsm.MinPIN, totalLen-f.d.maxPIN), min(f.d.maxPIN, totalLen-hsm.MinPIN)
	var newPIN *secret.Bytes // set by the callback, once a split matches the old PIN
	s, err = f.d.attemptPINFunc(op, s, validLength, func(s state) bool {
		for oldLen := minOldLen; oldLen <= maxOldLen; oldLen++ {
			old, rest := splitSecret(oldAndNew, oldLen)
			if newPIN == nil && s.isPIN(old) {
				newPIN = rest
			} else {
				rest.Wipe()
			}
			old.Wipe()
		}
		return newPIN != nil
	})
	if err != nil {
		return err
	}
	defer newPIN.Wipe()
	s.pinHash, s.triesLeft = s.hashPIN(userPINDomain, newPIN), s.triesLimit
	return f.d.persistState(op, s)
}

// splitSecret returns copies of both[:at] and both[at:]. The caller must wipe them.
func splitSecret(both *secret.Bytes, at int) (a, b *secret.Bytes) {
	both.With(func(p []byte) {
		a, b = secret.Take(bytes.Clone(p[:at])), secret.Take(bytes.Clone(p[at:]))
	})
	return a, b
}

// Wrap is like [Device.Wrap] for the card's format, but records in the blob which algorithms the key may
// be used with. A nil list selects the default algorithms.
func (f Firmware) Wrap(ctx context.Context, slot hsm.Slot, algorithms []byte) ([]byte, error) {
	return f.d.wrap(ctx, slot, hsm.BlobSmartCardHSM, algorithms)
}

// RSA performs the raw RSA private-key operation, without padding. The input must have the same length as
// the modulus and be numerically smaller. The computation is blinded, because math/big is not constant-time.
func (f Firmware) RSA(ctx context.Context, slot hsm.Slot, input []byte) ([]byte, error) {
	const op = "RSA"
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	k, err := f.d.privateKey(op, slot)
	if err != nil {
		return nil, err
	}
	p, ok := k.private.(*rsa.PrivateKey)
	if !ok {
		return nil, f.d.opError(op, hsm.ErrBadInput, "this operation requires an RSA key")
	}
	number := new(big.Int).SetBytes(input)
	if len(input) != p.Size() || number.Cmp(p.N) >= 0 {
		return nil, f.d.opError(op, hsm.ErrBadInput,
			"the input must be as long as the RSA modulus, and numerically smaller")
	}

	// Choose a random invertible blind, and compute (input * blind^E)^D / blind, which equals input^D modulo N.
	var blind, unblind *big.Int
	for unblind == nil {
		if blind, err = rand.Int(rand.Reader, p.N); err != nil {
			return nil, f.d.opError(op, hsm.ErrStorage, err.Error())
		}
		unblind = new(big.Int).ModInverse(blind, p.N)
	}
	number.Mul(number, new(big.Int).Exp(blind, big.NewInt(int64(p.E)), p.N)).Mod(number, p.N)
	number.Mul(number.Exp(number, p.D, p.N), unblind).Mod(number, p.N)
	return number.FillBytes(make([]byte, p.Size())), nil
}

// CBC encrypts or decrypts whole blocks with AES-CBC and an initialisation vector
// of zeros.
func (f Firmware) CBC(ctx context.Context, slot hsm.Slot, decrypt bool, data []byte) ([]byte, error) {
	const op = "AES-CBC"
	k, err := f.d.aesKey(ctx, op, slot, len(data))
	if err != nil {
		return nil, err
	}
	if len(data) == 0 || len(data)%aes.BlockSize != 0 {
		return nil, f.d.opError(op, hsm.ErrBadInput, "the input must be whole blocks of 16 bytes")
	}
	out, mode := make([]byte, len(data)), cipher.NewCBCEncrypter
	if decrypt {
		mode = cipher.NewCBCDecrypter
	}
	mode(k.block, make([]byte, aes.BlockSize)).CryptBlocks(out, data)
	return out, nil
}
