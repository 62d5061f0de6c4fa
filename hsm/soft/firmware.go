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

// Firmware offers what the firmware of a card can do and the user of an hsm.Device
// cannot: hsm/applet builds a card's commands on it. Its methods obey the same rules
// about PINs, shares and slots as those of Device, return the same errors, and may be
// called concurrently.
type Firmware struct{ d *Device }

// Firmware returns the firmware of the device. It gives out no private key, PIN,
// share or DKEK either.
func (d *Device) Firmware() Firmware { return Firmware{d} }

// Logout forgets the login, as a card does when it is reset or selected.
func (f Firmware) Logout() { f.d.setLoggedIn(false) }

// Object returns the key in a slot, without login.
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

// Objects returns every key in slot order, without login.
func (f Firmware) Objects() []hsm.Object {
	f.d.mu.RLock()
	defer f.d.mu.RUnlock()
	objects, _ := f.d.decodeObjects(f.d.metadata, f.d.spansLocked()) // only a record that this package has not written fails
	return objects
}

// ImportShare is Device.ImportShare without login: cards ask for none.
func (f Firmware) ImportShare(ctx context.Context, share *hsm.Secret) (hsm.DKEKStatus, error) {
	return f.d.importShare(ctx, share, f.d.checkInitialisedLocked)
}

// ClearDKEK forgets the DKEK and keeps the keys, so that all shares are missing again. It needs a login.
func (f Firmware) ClearDKEK() error {
	const op = "clear DKEK"
	f.d.stateChangeMu.Lock()
	defer f.d.stateChangeMu.Unlock()
	f.d.mu.RLock()
	err, s := f.d.checkLoggedInLocked(op), f.d.state
	f.d.mu.RUnlock()
	if err != nil {
		return err
	}
	s.dkek, s.missingShares = secret.New(hsm.ShareSize), s.shares
	return f.d.persist(op, s)
}

// DKEK is Device.DKEK without login.
func (f Firmware) DKEK() (hsm.DKEKStatus, error) {
	f.d.mu.RLock()
	defer f.d.mu.RUnlock()
	if err := f.d.checkInitialisedLocked("DKEK"); err != nil {
		return hsm.DKEKStatus{}, err
	}
	return f.d.state.dkekStatus(), nil
}

// CheckSOPIN compares the SO-PIN; a wrong one costs one of the tries for life.
func (f Firmware) CheckSOPIN(ctx context.Context, soPIN *hsm.Secret) error {
	return f.updateWithSOPIN(ctx, "check SO-PIN", soPIN, func(s state) state { return s })
}

// ChangeSOPIN replaces the SO-PIN.
func (f Firmware) ChangeSOPIN(ctx context.Context, old, new *hsm.Secret) error {
	const op = "change SO-PIN"
	bytes := hsm.SOPINBytes(new)
	if bytes == nil {
		return f.d.soPINFormatError(op)
	}
	defer bytes.Wipe()
	return f.updateWithSOPIN(ctx, op, old, func(s state) state {
		s.soPINHash = s.hashPIN('S', bytes)
		return s
	})
}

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
	return f.d.persist(op, change(s))
}

// ChangePIN replaces the user PIN. A card gets the old and the new PIN without a separator,
// and only check values are stored. So ChangePIN tries every split at which both parts have
// the length of a PIN. All of them together cost one try, which is stored as spent first.
func (f Firmware) ChangePIN(ctx context.Context, oldAndNew *hsm.Secret) error {
	const op = "change PIN"
	f.d.stateChangeMu.Lock()
	defer f.d.stateChangeMu.Unlock()
	s, err := f.d.initialisedState(ctx, op)
	if err != nil {
		return err
	}
	n := oldAndNew.Len()
	var newPIN *secret.Bytes
	s, err = f.d.attemptPINFunc(op, s, n >= 2*hsm.MinPIN && n <= 2*f.d.maxPIN, func(s state) bool {
		for at := max(hsm.MinPIN, n-f.d.maxPIN); at <= min(f.d.maxPIN, n-hsm.MinPIN); at++ {
			old, rest := splitSecret(oldAndNew, at)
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
	s.pinHash, s.triesLeft = s.hashPIN('U', newPIN), s.tries
	return f.d.persist(op, s)
}

func splitSecret(both *secret.Bytes, at int) (a, b *secret.Bytes) {
	both.With(func(p []byte) {
		a, b = secret.Take(bytes.Clone(p[:at])), secret.Take(bytes.Clone(p[at:]))
	})
	return a, b
}

// Wrap is Device.Wrap with the key's algorithm list in the blob; nil is the default list.
func (f Firmware) Wrap(ctx context.Context, slot hsm.Slot, algorithms []byte) ([]byte, error) {
	return f.d.wrap(ctx, slot, hsm.BlobSmartCardHSM, algorithms)
}

// RSA raises input to the private exponent. The input must be as long as the modulus and
// smaller. The calculation is blinded, because the time that math/big takes depends on the key.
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
		return nil, f.d.opError(op, hsm.ErrBadInput, "only an RSA key does this")
	}
	number := new(big.Int).SetBytes(input)
	if len(input) != p.Size() || number.Cmp(p.N) >= 0 {
		return nil, f.d.opError(op, hsm.ErrBadInput, "the input must be as long as the modulus, and smaller")
	}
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
