//go:build pkcs11

package pkcs11

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/miekg/pkcs11"
)

// List returns the tokens of the module at the given path, without logging in. It returns [ErrModule] if
// the module cannot be loaded or cannot list its slots.
func List(ctx context.Context, module string) (found []Found, err error) {
	d, err := newDevice(Options{Module: module})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, d.Close()) }()
	var list []Found // separate from found, because the callback can outlive a cancelled call
	// The module is loaded in a separate helper process. The request reqTokens makes that process run
	// service.tokens, and return the result as JSON.
	err = d.exclusively(ctx, func() error {
		parts, err := d.callLocked("list tokens", request{kind: reqTokens, parts: [][]byte{[]byte(module)}})
		if err != nil {
			return err
		}
		return decodeJSON(parts, &list)
	})
	if err != nil {
		return nil, err
	}
	return list, nil
}

// tokens implements List in the helper process.
func (s *service) tokens(path string) ([]Found, error) {
	if err := s.resetModule(path); err != nil {
		return nil, err
	}
	slots, err := s.module.GetSlotList(true) // only slots that contain a token
	if err != nil {
		return nil, fmt.Errorf("C_GetSlotList: %w: %v", ErrModule, err)
	}
	list := make([]Found, 0, len(slots))
	for _, slot := range slots {
		info, err := s.module.GetTokenInfo(slot)
		if err != nil {
			list = append(list, Found{Slot: slot, Why: err.Error()})
			continue
		}
		f := Found{
			Slot: slot, Serial: serialOf(slot, info), Token: trimPadding(info.Label),
			Manufacturer: trimPadding(info.ManufacturerID), Model: trimPadding(info.Model),
			PIN: pinState(info.Flags,
				pkcs11.CKF_USER_PIN_LOCKED, pkcs11.CKF_USER_PIN_FINAL_TRY, pkcs11.CKF_USER_PIN_COUNT_LOW),
			SOPIN: pinState(info.Flags,
				pkcs11.CKF_SO_PIN_LOCKED, pkcs11.CKF_SO_PIN_FINAL_TRY, pkcs11.CKF_SO_PIN_COUNT_LOW),
		}
		if info.Flags&pkcs11.CKF_TOKEN_INITIALIZED == 0 {
			f.PIN, f.SOPIN = PINMissing, PINMissing
		}
		if info.Flags&pkcs11.CKF_USER_PIN_INITIALIZED == 0 {
			f.PIN = PINMissing
		}
		if mechanisms, err := s.module.GetMechanismList(slot); err == nil {
			f.WrapsNothing = !slices.ContainsFunc(mechanisms, func(m *pkcs11.Mechanism) bool {
				return m.Mechanism == mechanismYubicoWrap || slices.Contains(keyWrapMechanisms, m.Mechanism)
			})
		}
		list = append(list, f)
	}
	return list, nil
}

// pinState decodes a token's flags. locked, final and low are the flag bits for the PIN in question.
func pinState(flags, locked, final, low uint) PINState {
	switch {
	case flags&locked != 0:
		return PINLocked
	case flags&final != 0:
		return PINLast
	case flags&low != 0:
		return PINLow
	}
	return PINFine
}
