package pkcs11

import (
	"crypto/sha256"
	"encoding/hex"
)

// This file contains the handlers for initialisation, slot and token information, sessions, login
// and random numbers. A handler decodes its arguments from x.in and encodes its results to x.out. The Info
// handlers write the fields of a PKCS #11 structure in order, padding each text to the field's fixed width.
//
// The requests use p11-kit's RPC protocol. An application is the state of one connected program, and an exchange
// is one call, which also serves as its context. Decoding returns no errors: x.endRequest reports afterwards
// whether the request was malformed. x.in.capacity decodes the size of the program's output buffer.

const (
	handshake    = "PRIVATE-GNOME-KEYRING-PKCS11-PROTOCOL-V-1" // sent by p11-kit in C_Initialize
	manufacturer = "keycustodian"
	onlySlot     = 1 // the ID of the single slot
)

func (a *application) initialize(x *exchange) error {
	text := x.in.data()
	// Skip the optional string that the application passed to the module: a presence flag, then the string.
	x.in.byte()
	x.in.data()
	if err := x.endRequest(); err != nil {
		return err
	}
	if string(text) != handshake {
		return refuse(ckrArgumentsBad, "invalid handshake: the client is not using the p11-kit protocol; "+
			"applications must connect through a p11-kit module")
	}
	a.removeAllSessions()
	return nil
}

func (a *application) finalize(x *exchange) error {
	a.removeAllSessions()
	return x.endRequest()
}

func (a *application) info(x *exchange) error {
	x.out.version(2, 40) // PKCS #11 version
	x.out.text(manufacturer, 32)
	x.out.uint64(0)                     // flags
	x.out.text("keys of a cluster", 32) // library description
	x.out.version(1, 0)                 // library version
	return x.endRequest()
}

func (a *application) slots(x *exchange) error {
	x.in.byte() // whether to list only slots with a token
	buffer := x.in.capacity()
	x.out.numbers([]uint64{onlySlot}, buffer)
	return x.endRequest()
}

// readSlot reads a slot ID, and returns an error unless it is onlySlot.
func (x *exchange) readSlot() error {
	if number := x.in.uint64(); number != onlySlot {
		return ckrSlotIDInvalid
	}
	return nil
}

func (a *application) slotInfo(x *exchange) error {
	if err := x.readSlot(); err != nil {
		return err
	}
	x.out.text("cluster", 64) // slot description
	x.out.text(manufacturer, 32)
	x.out.uint64(ckfTokenPresent | ckfHWSlot)
	x.out.version(1, 0) // hardware version
	x.out.version(1, 0) // firmware version
	return x.endRequest()
}

func (a *application) tokenInfo(x *exchange) error {
	if err := x.readSlot(); err != nil {
		return err
	}
	// The token offers the cluster's keys whose names begin with Prefix, so Cluster and Prefix together identify it.
	// If Config.Origin is set, it supplies both values.
	config, err := a.config.withOriginIdentity(x)
	if err != nil {
		return err
	}
	serial := sha256.Sum256([]byte(config.Cluster + "/" + config.Prefix))

	x.out.text("keycustodian", 32) // label
	x.out.text(manufacturer, 32)
	x.out.text("cluster", 16) // model
	x.out.text(hex.EncodeToString(serial[:8]), 16)
	x.out.uint64(ckfRNG | ckfUserPINInitialized | ckfTokenInitialized)
	for range 6 { // four session limits and counts, and two PIN length limits
		x.out.uint64(0)
	}
	for range 4 { // total and free memory, public and private
		x.out.uint64(unavailable)
	}
	x.out.version(1, 0) // hardware version
	x.out.version(1, 0) // firmware version
	x.out.text("", 16)  // current time; the token has no clock
	return x.endRequest()
}

func (a *application) mechanismList(x *exchange) error {
	if err := x.readSlot(); err != nil {
		return err
	}
	x.out.numbers(mechanismList(), x.in.capacity())
	return x.endRequest()
}

func (a *application) mechanismInfo(x *exchange) error {
	if err := x.readSlot(); err != nil {
		return err
	}
	kind := x.in.uint64()
	known, ok := mechanisms[mechanismType(kind)]
	if !ok || kind > 0xFFFFFFFF { // reject values that the conversion truncated
		return ckrMechanismInvalid
	}
	sizes, flags := keySizes[known.key], known.flags|ckfHW
	if known.flags == ckfDigest { // a digest has no key, and is not computed in hardware
		sizes, flags = [2]uint64{}, ckfDigest
	}
	x.out.uint64(sizes[0]) // minimum key size
	x.out.uint64(sizes[1]) // maximum key size
	x.out.uint64(flags)
	return x.endRequest()
}

func (a *application) openSession(x *exchange) error {
	if err := x.readSlot(); err != nil {
		return err
	}
	flags := x.in.uint64()
	if err := x.endRequest(); err != nil {
		return err
	}
	if flags&ckfSerialSession == 0 {
		return ckrSessionParallelNotSupported
	}
	s, err := a.addSession(flags)
	if err != nil {
		return err
	}
	x.out.uint64(s.handle)
	return nil
}

func (a *application) closeSession(x *exchange) error {
	handle := x.in.uint64()
	if err := x.endRequest(); err != nil {
		return err
	}
	return a.removeSession(handle)
}

func (a *application) closeAllSessions(x *exchange) error {
	if err := x.readSlot(); err != nil {
		return err
	}
	a.removeAllSessions()
	return x.endRequest()
}

func (a *application) sessionInfo(x *exchange) error {
	s, err := a.session(x.in.uint64())
	if err != nil {
		return err
	}
	x.out.uint64(onlySlot)
	x.out.uint64(a.sessionState(s))
	x.out.uint64(s.flags)
	x.out.uint64(0) // device error code
	return x.endRequest()
}

// login accepts any PIN, because any program that can connect may use the keys. Some programs
// insist on a login.
func (a *application) login(x *exchange) error {
	return a.acceptLogin(x, 1) // skip the PIN
}

func (a *application) loginUser(x *exchange) error {
	return a.acceptLogin(x, 2) // skip the PIN and the user name
}

// acceptLogin logs the application in without checking credentials. stringArgs is the number of
// strings to skip: the PIN and, for C_LoginUser, the user name.
func (a *application) acceptLogin(x *exchange, stringArgs int) error {
	_, sessionErr := a.session(x.in.uint64())
	x.in.uint64() // skip the user type
	for range stringArgs {
		x.in.data()
	}
	if err := firstError(x.endRequest(), sessionErr); err != nil {
		return err
	}
	a.setLogin(true)
	return nil
}

func (a *application) logout(x *exchange) error {
	if _, err := a.session(x.in.uint64()); err != nil {
		return err
	}
	a.setLogin(false)
	return x.endRequest()
}

// slotEvent implements the non-blocking form of C_WaitForSlotEvent. The slot never has events.
func (a *application) slotEvent(x *exchange) error {
	if flags := x.in.uint64(); flags&ckfDontBlock == 0 {
		return ckrFunctionNotSupported
	}
	return ckrNoEvent
}

// seed rejects C_SeedRandom, because devices seed themselves. Programs tolerate this error.
func (a *application) seed(*exchange) error { return ckrRandomSeedNotSupported }

// random implements C_GenerateRandom. It fetches the bytes from the cluster in chunks.
func (a *application) random(x *exchange) error {
	const maxSize, chunkSize = 1 << 20, 1 << 16
	if _, err := a.session(x.in.uint64()); err != nil {
		return err
	}
	size := x.in.capacity()
	if err := x.endRequest(); err != nil {
		return err
	}
	if size == emptyBuffer { // the protocol's marker for a buffer of size zero
		size = 0
	}
	if size > maxSize {
		return refuse(ckrArgumentsBad, "%d random bytes were requested, but the limit is %d: "+
			"the application must request fewer in each call", size, maxSize)
	}

	x.markForReport("") // log the call, which concerns no key
	var random []byte
	for len(random) < int(size) {
		chunk, err := a.config.Custodian.Random(x, min(int(size)-len(random), chunkSize))
		if err != nil {
			return mapClusterError(err, nil)
		}
		random = append(random, chunk...)
	}
	x.out.byte(1) // the data follows, not just its length
	x.out.bytes(random)
	return nil
}

func firstError(errs ...error) error {
	for _, err := range errs {
		if err != nil {
			return err
		}
	}
	return nil
}
