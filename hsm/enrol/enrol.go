// Package enrol tests which key types a device can restore from a backup, and stores the result. It is for
// nodectl and the device drivers. Its API may change in any release. Its formats are stable; see
// docs/format.md.
//
// Start with [Probe] on a device that has a DKEK (device key encryption key) and is logged in. Make a
// [Record] of its results, save it with [Record.Write], and let the device's driver [Load] it. Only keys
// of the types that came back are worth making in the device.
//
// Guaranteed: a type counts as restored only if a key of it was wrapped, deleted and
// unwrapped, and then still worked: under its old public key, or for AES with the same
// results. The device also showed its label and tag each time. Probe deletes its keys. If a probe is killed, its key carries [Label], and the
// next probe deletes it. No other object is touched. Not guaranteed: that a type which
// came back once always does, or does so in another device.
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

// Label marks every key that a probe makes.
const Label = "keycustodian enrolment, may be deleted"

// Step is one operation on a key in a probe.
type Step string

const (
	Generating Step = "generate"
	Wrapping   Step = "wrap"
	Deleting   Step = "delete"
	Unwrapping Step = "unwrap"
	Listing    Step = "list"
	Using      Step = "use"
)

// Result is the result for one type.
type Result struct {
	Type hsm.KeyType `json:"type"`
	// Back: a key of this type came back from its backup.
	Back bool `json:"back"`
	// Step is the step that failed, and Why the reason. Both are empty if Back is true.
	Step Step   `json:"step,omitempty"`
	Why  string `json:"why,omitempty"`
}

var (
	// errKeyMismatch means that the unwrapped key is not the wrapped one.
	errKeyMismatch = errors.New("what came back is another key")
	// errNoTag means that a host would not recognise its key.
	errNoTag = errors.New("the device does not show the label and tag that the key was given")
)

// Probe tests the types one after the other, in one free slot. It calls progress, which
// may be nil, before every step. The device must be Ready and logged in. A type that
// fails is a result, not an error. An error means that the device is full (which says
// nothing about the type), is gone or cannot be cleaned up, or that the context ended.
// The results so far are returned with it.
func Probe(ctx context.Context, device hsm.Device, types []hsm.KeyType, progress func(hsm.KeyType, Step)) ([]Result, error) {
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
		result, fullErr := p.run(ctx)
		if p.keyExists { // its label may be lost
			if err := device.Delete(context.WithoutCancel(ctx), slot); err != nil && !errors.Is(err, hsm.ErrNoKey) {
				return results, fmt.Errorf("enrol: slot %d: %w", slot, err)
			}
		}
		// Without this, the key of this type would be in the way of the next type.
		if err := Clean(context.WithoutCancel(ctx), device); err != nil {
			return results, err
		}
		if err := cmp.Or(ctx.Err(), fullErr); err != nil {
			return results, err
		}
		results = append(results, result)
	}
	return results, nil
}

// Clean deletes all keys that probes left on a device.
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
	return 0, fmt.Errorf("enrol: %w", &hsm.Error{Op: "find a slot", Device: info.Kind + " " + info.Serial, Err: hsm.ErrFull})
}

// probe is the test of one type.
type probe struct {
	device   hsm.Device
	slot     hsm.Slot
	keyType  hsm.KeyType
	progress func(hsm.KeyType, Step)

	keyExists   bool   // the key is in the slot
	tag         []byte // of the key
	public      crypto.PublicKey
	originalMAC []byte // the MAC of a symmetric key
	blob        []byte

	attestation *hsm.Attestation
}

// run does every step until one fails. An error means that the device is full.
func (p *probe) run(ctx context.Context) (Result, error) {
	for _, s := range []struct {
		step Step
		do   func(context.Context) error
	}{
		{Generating, p.generate}, {Using, p.use}, {Listing, p.checkListed}, {Wrapping, p.wrap}, {Deleting, p.remove},
		{Unwrapping, p.unwrap}, {Using, p.use}, {Listing, p.checkListed}, {Deleting, p.remove},
	} {
		p.progress(p.keyType, s.step)
		err := s.do(ctx)
		if errors.Is(err, hsm.ErrFull) {
			return Result{}, fmt.Errorf("enrol: %s: %w", p.keyType, err)
		}
		if err != nil {
			return Result{Type: p.keyType, Step: s.step, Why: err.Error()}, nil
		}
	}
	return Result{Type: p.keyType, Back: true}, nil
}

func (p *probe) generate(ctx context.Context) error {
	p.tag = randomBytes()
	object, err := p.device.Generate(ctx, p.slot, p.keyType, hsm.Attributes{Label: Label, Tag: p.tag})
	if err != nil {
		return err
	}
	p.keyExists, p.attestation = true, object.Attestation
	if p.public = object.Public; p.public == nil && !p.keyType.Symmetric() {
		return errors.New("the device shows no public key")
	}
	return p.device.Sync(ctx)
}

// checkListed checks that the device shows the key with its label and tag, by which its host knows it.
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
	p.blob, err = p.device.Wrap(ctx, p.slot, "")
	return err
}

func (p *probe) remove(ctx context.Context) error {
	err := p.device.Delete(ctx, p.slot)
	p.keyExists = p.keyExists && err != nil
	return err
}

// unwrap restores the key. If the device does not show its public key, the following use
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
