// Package enrol tests which key types a device can restore from a backup, and stores the result. It is for
// nodectl and the device drivers. Its API may change in any release. Its formats are stable; see
// docs/format.md.
//
// This test is called an enrolment. A device should only generate keys of the types that pass it.
//
// Start with [Probe], on a device that has a DKEK (device key encryption key) and is logged in. Create a [Record] of
// the results and save it with [Record.Write]. The device's driver reads it with [Load]. A [Report] optionally tests
// further assumptions that the drivers make about hardware. A driver can run the same test itself with [TryType].
//
// A type counts as restored only if a key of that type still works after it has been wrapped, deleted and unwrapped:
// a key pair must match its original public key, and a symmetric key must produce the same MAC. The device must also
// list the key's label and tag, both before and afterwards. One success does not guarantee that the type can always
// be restored, or that it can be restored in another device.
//
// Probe deletes its test keys and modifies no other object. The keys are marked with [Label], so if the process is
// killed, the next Probe deletes the key that was left behind.
//
//	results, err := enrol.Probe(ctx, device, device.Capabilities().Types, nil)
//	record := enrol.NewRecord(info, time.Now(), results)
//	err = record.Write("/etc/keycustodian/enrolment.json")
package enrol

import (
	"bytes"
	"cmp"
	"context"
	"crypto"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/hsm"
)

// Label is the label of every test key that this package creates.
const Label = "keycustodian enrolment, may be deleted"

// Step names an operation that [Probe] performs on a test key.
type Step string

const (
	Generating Step = "generate"
	Wrapping   Step = "wrap"
	Deleting   Step = "delete"
	Unwrapping Step = "unwrap"
	Listing    Step = "list"
	Using      Step = "use"
)

// Result is the outcome of [Probe] for one key type.
type Result struct {
	Type hsm.KeyType `json:"type"`
	// Back reports whether a key of this type was restored from its backup.
	Back bool `json:"back"`
	// Step is the step that failed, and Why the reason. Both are empty if Back is true.
	Step Step   `json:"step,omitempty"`
	Why  string `json:"why,omitempty"`
}

var (
	// errKeyMismatch means that a public key or the result of an operation does not match the generated key.
	errKeyMismatch = errors.New("what came back is another key")
	// errNoTag means that the device lost the label or tag, so that a host would not recognise its key.
	errNoTag = errors.New("the device does not show the label and tag that the key was given")
)

// Probe tests whether device can restore each of the key types, one at a time in a single free slot. The device must
// be in state [hsm.Ready] and logged in. If progress is not nil, Probe calls it before every step.
//
// A type that fails is reported in its Result, not as an error. Probe returns an error, along with the results so far,
// only if the test cannot continue: ctx is done, a PKCS #11 module hangs, or the device is full, is disconnected or
// cannot be cleaned up.
func Probe(
	ctx context.Context, device hsm.Device, types []hsm.KeyType, progress func(hsm.KeyType, Step),
) ([]Result, error) {
	if progress == nil {
		progress = func(hsm.KeyType, Step) {}
	}
	if err := Clean(ctx, device); err != nil {
		return nil, err
	}
	slot, err := findFreeSlot(ctx, device)
	if err != nil {
		return nil, err
	}
	var results []Result
	for _, t := range types {
		p := probe{device: device, slot: slot, keyType: t, progress: progress}
		result, fatalErr := p.run(ctx)
		if p.keyExists { // Clean would miss the key if the device has lost its label
			if err := device.Delete(context.WithoutCancel(ctx), slot); err != nil && !errors.Is(err, hsm.ErrNoKey) {
				return results, fmt.Errorf("enrol: slot %d: %w", slot, err)
			}
		}
		// A failed step may still have created a key, which would block the slot for the next type.
		if err := Clean(context.WithoutCancel(ctx), device); err != nil {
			return results, err
		}
		if err := cmp.Or(ctx.Err(), fatalErr); err != nil {
			return results, err
		}
		results = append(results, result)
	}
	return results, nil
}

// Clean deletes any test keys that remain in device, which it recognises by [Label].
func Clean(ctx context.Context, device hsm.Device) error {
	objects, err := device.List(ctx)
	if err != nil {
		return fmt.Errorf("enrol: %w", err)
	}
	for _, o := range objects {
		if o.Label != Label {
			continue
		}
		if err := device.Delete(ctx, o.Slot); err != nil && !errors.Is(err, hsm.ErrNoKey) {
			return fmt.Errorf("enrol: slot %d: %w", o.Slot, err)
		}
	}
	return nil
}

func findFreeSlot(ctx context.Context, device hsm.Device) (hsm.Slot, error) {
	info, err := device.Info(ctx)
	if err != nil {
		return 0, fmt.Errorf("enrol: %w", err)
	}
	objects, err := device.List(ctx)
	if err != nil {
		return 0, fmt.Errorf("enrol: %w", err)
	}
	used := map[hsm.Slot]bool{}
	for _, o := range objects {
		used[o.Slot] = true
	}
	for slot := hsm.Slot(1); int(slot) <= info.Slots; slot++ {
		if !used[slot] {
			return slot, nil
		}
	}
	return 0, fmt.Errorf("enrol: %w",
		&hsm.Error{Op: "find a slot", Device: info.Kind + " " + info.Serial, Err: hsm.ErrFull})
}

// KeyDevice is the part of [hsm.Device] that the test of a key type uses.
type KeyDevice interface {
	Generate(ctx context.Context, slot hsm.Slot, t hsm.KeyType, a hsm.Attributes) (hsm.Object, error)
	Sync(ctx context.Context) error
	List(ctx context.Context) ([]hsm.Object, error)
	Wrap(ctx context.Context, slot hsm.Slot, kind string) ([]byte, error)
	Delete(ctx context.Context, slot hsm.Slot) error
	Unwrap(ctx context.Context, slot hsm.Slot, blob []byte, a hsm.Attributes) (hsm.Object, error)
	Sign(ctx context.Context, slot hsm.Slot, input []byte, o hsm.SignOptions) ([]byte, error)
	Decrypt(ctx context.Context, slot hsm.Slot, ciphertext []byte, o hsm.DecryptOptions) ([]byte, error)
	ECDH(ctx context.Context, slot hsm.Slot, peer []byte) (*hsm.Secret, error)
	Seal(ctx context.Context, slot hsm.Slot, plaintext, additional []byte) ([]byte, error)
	Open(ctx context.Context, slot hsm.Slot, sealed, additional []byte) ([]byte, error)
	CMAC(ctx context.Context, slot hsm.Slot, message []byte) ([]byte, error)
}

// TryType runs the test of [Probe] for one key type in an empty slot. If the test fails, it returns the step and its
// error, and the caller must delete the key that may remain in the slot.
func TryType(ctx context.Context, device KeyDevice, slot hsm.Slot, keyType hsm.KeyType) (failed Step, err error) {
	p := probe{device: device, slot: slot, keyType: keyType, progress: func(hsm.KeyType, Step) {}}
	return p.runSteps(ctx)
}

// probe holds the state of the test of one key type.
type probe struct {
	device   KeyDevice
	slot     hsm.Slot
	keyType  hsm.KeyType
	progress func(hsm.KeyType, Step)

	keyExists   bool   // the key is known to be in the slot
	tag         []byte // the random tag that identifies the key
	public      crypto.PublicKey
	originalMAC []byte // the MAC from the first use of a symmetric key
	blob        []byte // the wrapped key

	attestation *hsm.Attestation // what the device signed when it generated the key, if anything
}

// run tests the key type. It returns an error only if the device is full or has timed out, which shows nothing
// about the type.
func (p *probe) run(ctx context.Context) (Result, error) {
	step, err := p.runSteps(ctx)
	switch {
	case errors.Is(err, hsm.ErrFull) || isTimeout(err):
		return Result{}, fmt.Errorf("enrol: %s: %w", p.keyType, err)
	case err != nil:
		return Result{Type: p.keyType, Step: step, Why: err.Error()}, nil
	}
	return Result{Type: p.keyType, Back: true}, nil
}

// runSteps performs the steps in order until one fails.
func (p *probe) runSteps(ctx context.Context) (failed Step, err error) {
	for _, s := range []struct {
		step Step
		do   func(context.Context) error
	}{
		{Generating, p.generate}, {Using, p.use}, {Listing, p.checkListed}, {Wrapping, p.wrap}, {Deleting, p.remove},
		{Unwrapping, p.unwrap}, {Using, p.use}, {Listing, p.checkListed}, {Deleting, p.remove},
	} {
		p.progress(p.keyType, s.step)
		if err := s.do(ctx); err != nil {
			return s.step, err
		}
	}
	return "", nil
}

// isTimeout reports whether err is a timeout, such as that of a PKCS #11 module that hangs.
func isTimeout(err error) bool {
	var timeoutErr interface{ Timeout() bool }
	return errors.As(err, &timeoutErr) && timeoutErr.Timeout()
}

func (p *probe) generate(ctx context.Context) error {
	p.tag = randomBytes()
	object, err := p.device.Generate(ctx, p.slot, p.keyType, hsm.Attributes{Label: Label, Tag: p.tag})
	if err != nil {
		return err
	}
	p.keyExists, p.attestation = true, object.Attestation
	p.public = object.Public
	if p.public == nil && !p.keyType.Symmetric() {
		return errors.New("the device shows no public key")
	}
	return p.device.Sync(ctx)
}

// checkListed checks that the device lists the key with its label and tag, by which a host recognises its keys.
func (p *probe) checkListed(ctx context.Context) error {
	objects, err := p.device.List(ctx)
	if err != nil {
		return err
	}
	for _, o := range objects {
		if o.Slot == p.slot && o.Label == Label && bytes.Equal(o.Tag, p.tag) {
			return nil
		}
	}
	return errNoTag
}

func (p *probe) wrap(ctx context.Context) (err error) {
	p.blob, err = p.device.Wrap(ctx, p.slot, "" /* the device's default format */)
	return err
}

func (p *probe) remove(ctx context.Context) error {
	err := p.device.Delete(ctx, p.slot)
	p.keyExists = p.keyExists && err != nil // a failed deletion may leave the key in the slot
	return err
}

// unwrap restores the key from p.blob. If the device returns no public key to compare, the following call of use
// proves that it is the same key.
func (p *probe) unwrap(ctx context.Context) error {
	attributes := hsm.Attributes{Label: Label, Tag: p.tag, Type: p.keyType, Expected: p.public}
	object, err := p.device.Unwrap(ctx, p.slot, p.blob, attributes)
	if err != nil {
		return err
	}
	p.keyExists = true
	old, canCompare := p.public.(interface{ Equal(crypto.PublicKey) bool })
	if object.Public != nil && canCompare && !old.Equal(object.Public) {
		return errKeyMismatch
	}
	return nil
}
