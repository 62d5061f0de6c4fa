package device

import "github.com/keycustodian/keycustodian/hsm"

// EnteredPINs carries the PINs that operators have entered from a node that closes to the node that replaces it in the
// same process. The zero value has none.
type EnteredPINs struct {
	pin, soPIN     *hsm.Secret
	isDefaultSOPIN bool
}

// Wipe erases the PINs from memory.
func (p EnteredPINs) Wipe() {
	p.pin.Wipe()
	p.soPIN.Wipe()
}

// TakeEnteredPINs removes the entered PINs from d and returns them. The caller must wipe the result.
func (d *Device) TakeEnteredPINs() EnteredPINs {
	pin, soPIN := d.enteredPIN.Swap(nil), d.enteredSOPIN.Swap(nil)
	return EnteredPINs{pin: pin, soPIN: soPIN, isDefaultSOPIN: d.defaultSOPINEntered.Load()}
}

// RetainEnteredPINs stores copies of the PINs, as if they had been entered. It must be called before d is used.
func (d *Device) RetainEnteredPINs(p EnteredPINs) {
	if p.pin != nil {
		d.replaceEnteredPIN(p.pin.Clone())
	}
	if p.soPIN != nil {
		d.RetainSOPIN(p.soPIN)
	}
	d.defaultSOPINEntered.Store(p.isDefaultSOPIN)
}
