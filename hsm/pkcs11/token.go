//go:build pkcs11

package pkcs11

import (
	"crypto"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// token is a connection to one PKCS#11 token. It lives in the helper, the child process that loads the
// vendor's library (the module). Its methods may be called concurrently, except those that log in, log out or
// wipe the token: the Device in the parent process sends such a request only while no other is running.
//
// Besides the keys of the host (the program that uses this driver), the token stores a wrapping key, which
// is derived from the DKEK, and a metadata record, which describes that DKEK. An owner-managed token
// (Options.Initialised) was initialised with the vendor's tool, and may also hold other programs' keys.
type token struct {
	// These fields are set by openToken.
	options          Options
	module           *pkcs11.Ctx
	slotID           uint // the PKCS#11 slot ID, not an hsm.Slot
	serial           string
	noSerial         bool           // the token reports no serial, so it is found by its label
	implementation   implementation // the kind of software token, or "" for any other token
	software         bool           // the token is known to store its keys in ordinary files
	recordsArePublic bool           // the token is owner-managed, and its record can be read without a login
	cardAdvice       string         // the result of devicekind.CardAdvice
	pins             pinLimits
	mechanisms       map[uint]pkcs11.MechanismInfo
	types            []hsm.KeyType // the types for which the token has mechanisms; the Device tests them
	vendor           vendor        // implements the operations that differ between a YubiHSM and other tokens
	traits           traits        // constant properties of this kind of token, such as its format of wrapped keys

	anchor         pkcs11.SessionHandle // stays open, because a module logs out when its last session closes
	pool           pool
	loggedIn       bool
	lost           atomic.Bool // the connection is broken, and the token must be opened again
	shortTemplates atomic.Bool // omit usage attributes that are false, because the token rejects them

	hiddenKeys atomic.Int64 // the number of other programs' keys that the last listing omitted

	// objectsMu serialises changes to objects with other calls, for the tokens that need it (see session.run).
	// For example, SoftHSM 2.6 rereads its directory for each search, and mistakes an object that another
	// thread is writing for a duplicate or a corrupt one.
	objectsMu sync.RWMutex

	// mu guards the following fields, which cache the token's contents.
	mu            sync.Mutex
	cachedKeys    map[hsm.Slot]*key   // the object in each slot; nil if the token must be listed first
	orphanPublics map[hsm.Slot][]byte // CKA_ID of each public key that has no private key
	reserved      map[hsm.Slot]bool   // slots for which a key is being generated or unwrapped
	cachedRecord  *record             // nil if the record must be read first
	changes       int                 // counts changes to cachedKeys; a listing that overlaps one is not cached
}

// openToken finds the token that o selects in a freshly initialised module, and probes its capabilities.
func openToken(module *pkcs11.Ctx, o Options) (*token, error) {
	slot, err := findToken(module, o)
	if err != nil {
		return nil, err
	}
	info, err := module.GetTokenInfo(slot)
	if err != nil {
		return nil, fmt.Errorf("C_GetTokenInfo: %w: %v", hsm.ErrGone, err)
	}
	t := &token{
		options: o, module: module, slotID: slot, serial: serialOf(slot, info),
		noSerial: trimPadding(info.SerialNumber) == "", implementation: implementationOf(info),
		pins: pinLimitsOf(info), pool: newPool(info), reserved: map[hsm.Slot]bool{},
		cardAdvice: devicekind.CardAdvice(info.ManufacturerID),
	}
	t.software = t.implementation != ""
	if t.serial == "" {
		return nil, fmt.Errorf("slot %d of %s: %w", slot, o.Module, ErrNoSerial)
	}
	if t.anchor, err = t.openSession(); err != nil {
		return nil, fmt.Errorf("C_OpenSession: %w: %v", hsm.ErrGone, err)
	}
	if err := t.probe(); err != nil {
		return nil, err
	}
	t.recordsArePublic = o.Initialised && !t.traits.privateRecord && t.allowsPublicData()
	return t, nil
}

// probe reads the token's mechanisms (its algorithms), and derives its vendor, traits and key types from them.
func (t *token) probe() error {
	list, err := t.module.GetMechanismList(t.slotID)
	if err != nil {
		return fmt.Errorf("C_GetMechanismList: %w: %v", hsm.ErrGone, err)
	}
	t.mechanisms = map[uint]pkcs11.MechanismInfo{}
	for _, m := range list {
		if info, err := t.module.GetMechanismInfo(t.slotID, []*pkcs11.Mechanism{m}); err == nil {
			t.mechanisms[m.Mechanism] = info
		}
	}

	t.vendor = t.detectVendor()
	t.traits = t.implementation.adjustTraits(t.vendor.traits())
	t.shortTemplates.Store(t.traits.needsShortTemplates)
	if !t.canWrap() {
		return nil
	}
	for _, keyType := range hsm.KeyTypes() {
		allowed := t.options.Types == nil || slices.Contains(t.options.Types, keyType)
		if allowed && t.canGenerate(keyType) {
			t.types = append(t.types, keyType)
		}
	}
	return nil
}

func (t *token) hasMechanism(mechanism uint) bool { _, has := t.mechanisms[mechanism]; return has }

// canWrap reports whether the token has a key wrapping mechanism. Without one, keys cannot be backed up.
func (t *token) canWrap() bool { return slices.ContainsFunc(t.traits.wrapMechanisms, t.hasMechanism) }

// keyCapacity returns the maximum number of keys that the host may store in the token.
func (t *token) keyCapacity() int { return min(t.options.slots(), t.traits.maxSlots) }

// canGenerate reports whether the token has a mechanism that generates keys of this type and size.
func (t *token) canGenerate(keyType hsm.KeyType) bool {
	if slices.Contains(t.traits.excludedTypes, keyType) { // no blob can hold such a key
		return false
	}
	generator, known := generators[keyType.Family()]
	// Only HMAC key types have a hash. Such a key needs two mechanisms: the HMAC with its own hash, and
	// HMAC-SHA-256, with which every HMAC key is verified.
	hash := keytype.ByName(keyType).Hash
	hmacMissing := hash != 0 && !(t.hasMechanism(hmacs[hash]) && t.hasMechanism(hmacs[crypto.SHA256]))
	if !known || hmacMissing {
		return false
	}
	info, has := t.mechanisms[generator]
	if !has {
		return false
	}
	// Skip the size check for Ed25519, which has only one size, and for symmetric keys, whose sizes some modules
	// report in bytes and others in bits.
	if keyType.Symmetric() || keyType == hsm.Ed25519 {
		return true
	}
	bits := uint(keyType.Bits())
	return info.MaxKeySize == 0 || (info.MinKeySize <= bits && bits <= info.MaxKeySize)
}

func (t *token) name() string { return Kind + " " + t.serial }

func (t *token) capabilities() hsm.Capabilities {
	c := hsm.Capabilities{Types: t.types, BlobKinds: []string{t.traits.blobKind}, MaxSeal: maxSeal, MaxCMAC: maxCMAC}
	if !t.canWrap() {
		c.BlobKinds = nil
	}
	// Without these mechanisms, the driver computes the mode from single AES blocks, and accepts less input.
	if !t.hasMechanism(pkcs11.CKM_AES_GCM) {
		c.MaxSeal = maxBlockwiseInput
	}
	if !t.hasMechanism(pkcs11.CKM_AES_CMAC) {
		c.MaxCMAC = maxBlockwiseInput
	}
	return c
}

// weakness returns a warning if keys can be extracted with the token's PIN or files, and otherwise "". It
// also returns "" if that is not known yet, as for a hardware token that awaits its DKEK.
func (t *token) weakness() string {
	const exports = "anyone with the PIN can export the token's keys, wrapped under a key of their own"
	switch {
	case t.software && t.hasPublicWrappingKey():
		return "the token's files hold its wrapping key unencrypted: anyone with them and a backup has the keys, " +
			"so replace the DKEK"
	case t.software:
		return "the token is software: anyone with its files and its PIN has its keys"
	case t.options.Initialised: // the driver cannot restrict an owner-managed token to one wrapping key
		return exports
	}
	// The record is complete once all DKEK shares are imported. It then shows whether keys are confined, that is,
	// whether the token refuses to export them under any wrapping key but the driver's.
	if r, _ := t.readRecord("open"); r.complete && !r.confined {
		return exports
	}
	return ""
}

// tokenInfo calls C_GetTokenInfo. After any error the token must be opened again, because SoftHSM
// never recovers once its files were missing.
func (t *token) tokenInfo() (pkcs11.TokenInfo, error) {
	if t.lost.Load() {
		return pkcs11.TokenInfo{}, errClosed
	}
	info, err := t.module.GetTokenInfo(t.slotID)
	if err != nil {
		t.lost.Store(true)
		return info, errClosed
	}
	return info, nil
}

// info returns the token's identity and state.
func (t *token) info() (hsm.Info, error) {
	const op = "info"
	const unknown = -1
	info, err := t.tokenInfo()
	if err != nil {
		return hsm.Info{}, err
	}
	out := hsm.Info{
		Kind: Kind, Serial: t.serial, Label: trimPadding(info.Label),
		Model:    trimPadding(info.ManufacturerID) + " " + trimPadding(info.Model),
		Firmware: fmt.Sprintf("%d.%d", info.FirmwareVersion.Major, info.FirmwareVersion.Minor),
		LoggedIn: t.loggedIn, Slots: t.keyCapacity(), FreeSlots: unknown, FreeBytes: unknown, State: hsm.Blank,
		HiddenKeys: int(t.hiddenKeys.Load()),
	}
	const initialised = pkcs11.CKF_TOKEN_INITIALIZED | pkcs11.CKF_USER_PIN_INITIALIZED
	ownerManaged := t.options.Initialised
	if info.Flags&initialised != initialised && !ownerManaged {
		return out, nil
	}
	err = t.withSession(op, readOnly, func(s *session) error {
		if s.traits.behindConnector && s.loggedIn {
			// The other calls may be answered from caches, and would not notice an unplugged token.
			if err := s.ping(); err != nil {
				return err
			}
		}
		r, err := s.record()
		out.State = r.state()
		if r.label != "" {
			out.Label = r.label
		}
		if err == nil && ownerManaged {
			out.State, out.StateHidden, err = s.ownerManagedState(r)
		}
		return err
	})
	return out, err
}

// checkLoggedIn returns an error unless the user is logged in.
func (t *token) checkLoggedIn(op string) error {
	if t.lost.Load() {
		return errClosed
	}
	if t.loggedIn {
		return nil
	}
	info, err := t.info()
	switch {
	case err != nil:
		return err
	case info.State == hsm.Blank:
		return t.fail(op, hsm.ErrNotInitialised, "")
	}
	return t.fail(op, hsm.ErrNotLoggedIn, "")
}

// withLogin is like withSession, but fails if the user is not logged in.
func (t *token) withLogin(op string, modifies bool, do func(*session) error) error {
	if err := t.checkLoggedIn(op); err != nil {
		return err
	}
	return t.withSession(op, modifies, do)
}

// dkekStatus returns the status of the DKEK. It reports either all shares or none as missing, because the
// Device in the parent process collects the shares, and sends the wrapping key only after the last one.
func (t *token) dkekStatus() (status hsm.DKEKStatus, err error) {
	const op = "DKEK status"
	err = t.withLogin(op, readOnly, func(s *session) error {
		r, err := s.record()
		if err != nil {
			return err
		}
		if r.shares == 0 && s.options.Initialised { // an owner-managed token without a record
			return s.fail(op, hsm.ErrNotInitialised, "")
		}
		status = hsm.DKEKStatus{Shares: r.shares, Missing: r.shares}
		if r.complete {
			_, _, err = s.requireWrappingKey(op) // verifies that the wrapping key matches the record
			status.Missing, status.KCV = 0, r.kcv
		}
		return err
	})
	return status, err
}
